//! Measures what relay mode's copies cost while a previous owner keeps connections in a slice.
//!
//! A client's segment passes the router, the switch and every host that gets it within the system
//! call that sends it. Its cost is therefore the CPU time of the sending thread.
//!
//! Run it with `test-env/bench/copies`.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::time::{ClockId, clock_gettime};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::measure::forwarding::pin_to_one_cpu;
use onemac_test_env::{Host, Lab, Plan, addr, client_v4, median, median_ratio};
use onemac_testkit::{progress, say};

/// Enough clients that both hosts get some, and so few that they hardly share a slice.
const CLIENTS_PER_GROUP: u16 = 12;
const SEGMENTS: u32 = 200;

/// Measures the CPU cost of a TCP segment in a slice with and without connections on a previous
/// owner.
#[derive(Args)]
pub struct Options {
    /// Rounds of 200 segments for each case.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 101,
        default_value_if("quick", "true", "3")
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Smoke test: three rounds.
    #[arg(long)]
    quick: bool,
}

/// One connection, and the cost of its segments in each round.
struct Case {
    session: Session,
    ns: Vec<f64>,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    let lab = Lab::build(&Plan::hosts(2).lease("3s").link("relay"))?;
    lab.start_echo_servers()?;
    lab.start_agents()?;
    lab.wait_settled()?;

    let clients = client_v4(2 * CLIENTS_PER_GROUP);
    let (returning, fresh) = clients.split_at(CLIENTS_PER_GROUP.into());
    let mut kept = Vec::new();
    for host in lab.hosts() {
        kept.extend(open_while_drained(&lab, host, returning)?);
    }

    let receiver = lab.host(1).status()?["receivers"][addr::VIP4.to_string()].take();
    pin_to_one_cpu()?;

    say!("owner of the slice, ns per segment without and with a previous owner, ratio");
    for (number, host) in (1..).zip(lab.hosts()) {
        let mut alone = Case::on_host(&lab, number, fresh)?;
        let mut copied = Case::on_host(&lab, number, returning)?;
        for _ in 0..options.rounds {
            alone.measure()?;
            copied.measure()?;
        }

        let is_receiver = receiver == host.name();
        let owner = if is_receiver { "receiver" } else { "peer" };
        let ratio = median_ratio(&copied.ns, &alone.ns);
        say!(
            "{owner:<10}{:>10.0}{:>10.0}{ratio:>8.2}",
            median(alone.ns),
            median(copied.ns)
        );
    }
    kept.iter_mut().try_for_each(Session::exchange)
}

/// Opens connections to the other host while `host` is drained. That host then keeps them.
fn open_while_drained(lab: &Lab, host: &Host, clients: &[IpAddr]) -> Result<Vec<Session>> {
    command(lab, host, "drain")?;
    let sessions = open(lab, clients)?;
    command(lab, host, "resume")?;
    Ok(sessions)
}

fn command(lab: &Lab, host: &Host, name: &str) -> Result<()> {
    let output = host.onemac(&[name])?;
    ensure!(output.code == 0, "{name}: {output:?}");
    lab.wait_settled().map(drop)
}

fn open(lab: &Lab, clients: &[IpAddr]) -> Result<Vec<Session>> {
    let open_one = |&client| Session::open(lab.clients(), (client, 0).into());
    clients.iter().map(open_one).collect()
}

impl Case {
    /// Opens a connection from one of the clients whose slice the host with this number owns.
    fn on_host(lab: &Lab, number: u8, clients: &[IpAddr]) -> Result<Self> {
        let mut sessions = open(lab, clients)?.into_iter();
        let session = sessions
            .find(|session| session.host() == number)
            .with_context(|| format!("h{number} has none of the clients"))?;
        Ok(Case {
            session,
            ns: Vec::new(),
        })
    }

    fn measure(&mut self) -> Result<()> {
        let clock = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);

        let mut total = Duration::ZERO;
        for _ in 0..SEGMENTS {
            let start = clock()?;
            self.session.send()?;
            total += clock()? - start;
            self.session.expect_echo()?;
        }
        self.ns.push((total / SEGMENTS).as_nanos() as f64);
        Ok(())
    }
}
