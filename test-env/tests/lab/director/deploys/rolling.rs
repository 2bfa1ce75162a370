//! Restarts every real server with the guide's commands, under HTTP and DNS load.

use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use onemac_test_env::{Lab, PATIENCE};

use super::site::{self, DIRECT, DNS, GATEWAY, Machine, Resolvers, SNAT, WEB, service};

const GUIDE: &str = include_str!("../../../../../docs/how-to/director-mode.md");
const CLIENTS: u16 = 30;
const PAUSE: Duration = Duration::from_millis(200);

fn run_from_guide(lab: &Lab, subcommand: &str, server: &str) -> Result<()> {
    let command = GUIDE
        .lines()
        .filter_map(|line| line.strip_prefix("onemac "))
        .find(|command| command.starts_with(subcommand))
        .context("the guide lacks the command")?
        .trim_end_matches("&&");
    site::onemac(lab, 1, &command.replace("real1", server))?;
    Ok(())
}

fn deploy(lab: &Lab, machines: &mut [Machine], steady: &Resolvers) -> Result<()> {
    for machine in machines {
        let name = machine.server.name();
        steady.query(PATIENCE)?;
        run_from_guide(lab, "backend drain", &name)?;

        machine.stop()?;
        steady.query(PATIENCE)?;
        site::wait_for_entries(lab, &name, |entry| entry["healthy"] == false)?;
        machine.start(lab)?;

        run_from_guide(lab, "backend resume", &name)?;
        lab.wait_until("clients to return", PATIENCE, || {
            Ok(site::connect(lab, CLIENTS)?.connections_to(&name) > 0)
        })?;
    }
    Ok(())
}

/// Sends requests until the channel closes or one fails, and returns their number.
fn send_load(lab: &Lab, stop: &Receiver<()>) -> Result<u32> {
    let mut requests = 0;
    while stop.try_recv() == Err(TryRecvError::Empty) {
        let mut browsers = site::connect(lab, CLIENTS)?;
        Resolvers::open(lab, CLIENTS)?.query(PATIENCE)?;
        thread::sleep(PAUSE);
        browsers.request()?;
        requests += 3 * u32::from(CLIENTS);
    }
    Ok(requests)
}

fn no_request_fails(method: &str) -> Result<()> {
    let backends = format!("{method}, scheduler: wrr, slow_start: 3s");
    let (lab, mut machines) =
        site::start(&[service(WEB, &backends, 3), service(DNS, &backends, 3)])?;
    let steady = Resolvers::open(&lab, CLIENTS)?;

    // The deploy stays on this thread, because a server is killed when the thread that started it
    // ends.
    thread::scope(|scope| {
        let (running, stop) = mpsc::channel();
        let lab = &lab;
        let load = scope.spawn(move || send_load(lab, &stop));
        deploy(lab, &mut machines, &steady)?;
        drop(running);

        let requests = load.join().map_err(|_| anyhow!("the load panicked"))??;
        ensure!(requests > 0, "there was no load");
        println!("{method}: {requests} requests, none failed");
        Ok(())
    })
}

#[test]
#[ignore = "needs root"]
fn no_request_fails_with_direct() -> Result<()> {
    no_request_fails(DIRECT)
}

#[test]
#[ignore = "needs root"]
fn no_request_fails_with_snat() -> Result<()> {
    no_request_fails(SNAT)
}

#[test]
#[ignore = "needs root"]
fn no_request_fails_with_a_gateway() -> Result<()> {
    no_request_fails(GATEWAY)
}
