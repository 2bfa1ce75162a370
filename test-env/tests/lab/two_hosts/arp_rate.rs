//! Tests that an agent stays below the rate at which dynamic ARP inspection shuts down a switch
//! port.

use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use onemac_test_env::faults::pair::drop_at_switch;
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::network::frames;
use onemac_test_env::{Capture, Frame, Host, Lab, addr, ensure_on_time};

use super::{PATIENCE, owned, plan};

const VIPS: u8 = 5;
/// The number of ARP frames that an agent may send in any second.
const LIMIT: usize = 10;

/// Returns the times at which a host sent ARP frames, from a capture on its switch port.
fn arp_times(frames: &[Frame]) -> Vec<Instant> {
    let sent = frames
        .iter()
        .filter(|frame| !frame.outgoing && frames::arp(&frame.data).is_some());
    let mut times: Vec<_> = sent.map(|frame| frame.at).collect();
    times.sort_unstable();
    times
}

fn most_in_one_second(times: &[Instant]) -> usize {
    let from = |first: &Instant| {
        times
            .iter()
            .filter(|it| (*first..*first + Duration::from_secs(1)).contains(*it))
            .count()
    };
    times.iter().map(from).max().unwrap_or(0)
}

/// Keeps the hosts' kernels from sending ARP requests, which are not the agents' to limit.
fn add_static_neighbours(lab: &Lab) -> Result<()> {
    let entry = |ip, mac: &str| format!("neigh replace {ip} lladdr {mac} dev eth0 nud permanent\n");
    let hosts: String = lab
        .hosts()
        .iter()
        .map(|host| entry(host.v4(), &host.mac()))
        .collect();
    let all = hosts + &entry(addr::ROUTER4, addr::ROUTER_MAC);
    lab.hosts()
        .iter()
        .try_for_each(|host| host.netns().ip(&all).map(drop))?;
    lab.router().ip(&all).map(drop)
}

/// Counts the frames of both hosts while they start one after the other, and while h2 cannot
/// receive.
fn stays_within(link: &str, limit: usize) -> Result<()> {
    // The heartbeat keeps its default, because a slower one would lower the rate.
    let mut plan = plan(link, "lease: 2s");
    plan.config.vips = (0..VIPS)
        .map(|index| Ipv4Addr::new(192, 0, 2, 53 + index).into())
        .collect();
    let lab = Lab::build(&plan)?;
    add_static_neighbours(&lab)?;
    let capture = |host: &Host| Capture::start(lab.switch().netns(), &host.port());
    let captures = lab
        .hosts()
        .iter()
        .map(capture)
        .collect::<Result<Vec<_>>>()?;
    for host in lab.hosts() {
        host.start_agent()?;
        lab.wait_settled()?;
        sleep(Duration::from_secs(3));
    }
    drop_at_switch(&lab, "oifname h2")?;
    lab.wait_until("h1 takes over", PATIENCE, || Ok(owned(lab.host(1)) == 1024))?;
    sleep(Duration::from_secs(3));
    for (host, capture) in lab.hosts().iter().zip(captures) {
        let times = arp_times(&capture.stop()?);
        ensure!(
            times.len() >= VIPS.into(),
            "{} sent only {} ARP frames",
            host.name(),
            times.len()
        );
        // A stall between the decision to send a frame and the system call can move frames closer
        // together.
        let peak = most_in_one_second(&times);
        ensure_on_time!(
            peak <= limit,
            "{} sent {peak} ARP frames in one second",
            host.name()
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn five_vips_stay_within_the_limit() -> Result<()> {
    retry_on_disturbance(|| stays_within("unicast", LIMIT))
}

/// The first announcement of each VIP by a new receiver is exempt.
#[test]
#[ignore = "needs root"]
fn relay_five_vips_stay_within_the_limit() -> Result<()> {
    retry_on_disturbance(|| stays_within("relay", LIMIT + usize::from(VIPS)))
}
