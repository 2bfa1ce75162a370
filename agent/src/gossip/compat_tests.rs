//! Tests that this version can read messages recorded from release 0.1.0.

use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;

use crate::config::secret::Secrets;
use onemac_decisions::exchange::{Exchange, Via};
use onemac_decisions::message::Message;

/// Secret of the recorded cluster, which consists of hosts h1 and h2.
const SECRET: &str = "1ba24460eae7ed167cdf1fde4753d1de4c3b5e3e0d9333c9147b4f8be30615fa";

/// Frames that h1 sent on the service network. The first heartbeat includes a report body, and the
/// later one does not.
const FRAMES: [&str; 2] = [
    "ffffffffffffc692ec9f66a488b5010d5fe88b602d8842d0eedeac6fafa26a2107029abb4a9ca20100000c00000000000000\
    02683101143157bef5f5640300020021004a35adbbf6ad2afc0194c3a9dcdda0b76c0268319af7aae2a934009d4b7e6b12cc\
    cc191aeec63d81fca075c692ec9f66a40101000001d74ea072a8e42073730a5db5642e8f8500000000000000010764656661\
    756c74810100240d6abc633bdff1c72d7f2a46bf1a233ee3a1860ed1aac80c740b53db88e1cccda1f2106ddbb605a29accc9\
    467089c534c133f703496d0d25ea3f272992a06fa97e4ef19e5b6cef05b90ffde18a4f508812499a74aa28a1b6d54a64fb62\
    cdea8ceea7df9e1de0f2d5315ac8dabdf4780c4fc4097d591b909283a4c9447843f90000000000000102683294fbaae2a934\
    05",
    "ffffffffffffc692ec9f66a488b50023876c4cad773dbe1fc9577826b25bd5d307029abb4a9ca20100001100000000000000\
    02683100143157bef5f564030002002105",
];

fn bytes(digits: &str) -> Vec<u8> {
    let digits: Vec<u8> = digits
        .bytes()
        .filter_map(|digit| char::from(digit).to_digit(16))
        .map(|d| d as u8)
        .collect();
    digits
        .chunks(2)
        .map(|pair| pair[0] << 4 | pair[1])
        .collect()
}

#[test]
fn verifies_and_decodes_frames_from_first_release() {
    let keys = Secrets::parse(SECRET).unwrap().keys();
    let key = blake3::derive_key(
        "onemac 2026-11 reports on the service wire",
        &keys[0].gossip,
    );
    let timing = onemac_core::time::Timing {
        heartbeat: Duration::from_millis(100),
        lease: Duration::from_millis(800),
    };
    let mut exchange = Exchange::new("h2", [7; 8], timing, Time::from_millis(1));
    for (frame, seq) in FRAMES.into_iter().zip([12, 17]) {
        let frame = bytes(frame);
        let length = usize::from(u16::from_be_bytes([frame[14], frame[15]]));
        let content = &frame[32..32 + length];
        assert_eq!(
            frame[16..32],
            blake3::keyed_hash(&key, content).as_bytes()[..16]
        );
        let received = exchange
            .receive(Time::from_millis(2), Via::Datagram("h1"), content)
            .unwrap();
        let Some(Message::Report(heard)) = received.message else {
            panic!("{received:?}")
        };
        assert_eq!((heard.report.host.as_str(), heard.stamp.seq), ("h1", seq));
        assert_eq!(heard.report.state, HostState::Serving);
        assert!(heard.report.view.is_some());
        assert!(heard.acknowledged.is_some());
        // Reports from 0.1.0 have no extension fields, and the core is notified of that only once.
        assert_eq!(
            received.details.map(|it| it.protocol),
            (seq == 12).then_some(7)
        );
    }
}
