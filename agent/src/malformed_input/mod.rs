//! Feeds randomly corrupted samples to the parsers that have no target in `fuzz`, and checks that
//! none panics.
//!
//! Private parsers have similarly named tests in their own modules.

mod chitchat;
pub(crate) mod conversation;

use std::net::SocketAddr;
use std::time::Duration;

use onemac_decisions::exchange::Via;
use onemac_testkit::fuzz::{self, Samples};

use self::conversation::{Host, conversation};
use crate::config::secret::Secrets;
use crate::control::messages::{BackendRequest, CommandRequest};

fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, n], 7946))
}

/// Feeds in correctly authenticated messages with garbage content, as an agent with corrupted
/// memory might send.
#[test]
fn damaged_reports_do_not_panic() {
    /// Number of messages to feed to one agent before replacing it.
    const MESSAGES: u64 = 200;
    let samples = Samples::new(conversation());
    fuzz::run_rounds("messages of other hosts", |rng| {
        let mut c = Host::new("c", 3);
        for n in 0..MESSAGES {
            if n % 8 == 0 {
                c.wait(Duration::from_millis(rng.below(200) as u64));
            }
            let via = [Via::Frame, Via::Datagram("a"), Via::AntiEntropy][rng.below(3)];
            c.receive(via, &samples.mutated(rng));
        }
        let _ = c.agent.status(c.now);
        MESSAGES
    });
}

#[test]
fn damaged_control_requests_do_not_panic() {
    let samples = Samples::new([
        r#"{"host":"a","order":{"Drain":{"service":"dns"}}}"#,
        r#"{"service":null,"server":"10.0.0.1:80","command":{"Weight":7}}"#,
    ]);
    fuzz::fuzz_bytes("requests by the control socket", &samples, |text| {
        let _ = serde_json::from_slice::<CommandRequest>(text);
        let _ = serde_json::from_slice::<BackendRequest>(text);
    });
}

#[test]
fn damaged_secret_files_do_not_panic() {
    let [first, second, seed] = ["07", "08", "09"].map(|byte| byte.repeat(32));
    let samples = Samples::new([format!("# two\n{first}\n{second}\nseed {seed}\n")]);
    fuzz::fuzz_text("secret files", &samples, |text| drop(Secrets::parse(text)));
}
