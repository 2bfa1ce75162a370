//! Compares onemac's XDP program with one that drops every frame.
//!
//! A tap device runs the program in its driver for each frame written to it, but each frame also
//! costs a system call. If the kernel allows live frames, they are measured too. No target applies
//! to them, because they bypass the driver entirely.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_rules::{Affinity, DesiredState, Service};
use onemac_xdp::XdpFilter;

use super::bpf;
use super::contender::{self, CLIENTS, SLICES, client};
use super::frame::frame;
use super::lab::{CLUSTER_MAC, Lab, VIP4, VIP6};
use super::measure::{Measurement, RunParams, cpu_ns, run_interleaved};
use super::report::ratio;
use super::tap::Tap;
use crate::target::Target;

/// Maximum cost, as a multiple of the drop-only program.
const MAX_RATIO_TO_BARE: f64 = 1.6;
const TAP: &str = "tap0";

/// How frames are delivered to a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectionMethod {
    Tap,
    /// Through `BPF_PROG_RUN`, using a single client's frame.
    Live,
}

/// Measures both programs in turn, using each injection method that the kernel allows.
///
/// # Errors
/// Returns an error if the kernel rejects a program, or if onemac's program lets a frame pass.
pub fn measure(lab: &Lab, effort: RunParams) -> Result<(Vec<Measurement>, Vec<Target>)> {
    let wanted = contender::desired_state(vec![
        Service::catch_all("default", true).owning((0..SLICES).step_by(4)),
    ]);
    let (mut maps, ours) = XdpFilter::load()?;
    maps.commit(&wanted)?;
    maps.renew(Duration::from_hours(24))?;
    let bare = bpf::load_drop_program()?;
    let tap = Tap::open(TAP)?;
    let [v4, v6] = [VIP4.into(), VIP6.into()].map(|vip| rejected(&wanted, vip, effort));
    let programs = [
        ("XDP drop", bare.as_fd(), &v4),
        ("onemac", ours.fd.as_fd(), &v4),
        ("onemac, IPv6", ours.fd.as_fd(), &v6),
    ];

    let ways = match lab.tap {
        None => &[InjectionMethod::Tap, InjectionMethod::Live][..],
        Some(_) => &[InjectionMethod::Tap],
    };
    let turns: Vec<_> = ways
        .iter()
        .flat_map(|way| programs.map(|program| (*way, program)))
        .collect();
    let times = run_interleaved(turns.len(), effort, |turn| {
        let (way, (name, program, frames)) = turns[turn];
        let _link = (way == InjectionMethod::Tap)
            .then(|| bpf::attach(program, tap.index))
            .transpose()?;
        let (dropped, before) = (ours.dropped()?, cpu_ns()?);
        match way {
            InjectionMethod::Tap => tap.write(frames, effort.frames)?,
            InjectionMethod::Live => bpf::run(
                program,
                &frames[0],
                lab.ifindex,
                effort.frames,
                effort.batch,
            )?,
        }
        let spent = cpu_ns()? - before;
        let dropped = ours.dropped()? - dropped;
        let all = if program.as_raw_fd() == bare.as_raw_fd() {
            0
        } else {
            effort.frames.into()
        };
        ensure!(
            dropped == all,
            "\"{name}\": onemac's program has dropped {dropped} frames, not {all}"
        );
        Ok(spent as f64 / f64::from(effort.frames))
    })?;
    let figure = |((way, (name, ..)), ns): ((InjectionMethod, (&str, _, _)), _)| {
        let description = format!("XDP in the driver; frames by the way {way:?}");
        Measurement {
            name: format!("{way:?}: {name}").to_lowercase(),
            description,
            accepted_clients: 0,
            ns,
        }
    };
    let figures: Vec<Measurement> = turns.into_iter().zip(times).map(figure).collect();
    let target = |ours: &Measurement| {
        Target::new(
            format!("{} / {}", ours.name, figures[0].name),
            ratio(ours, &figures[0]),
            MAX_RATIO_TO_BARE,
        )
    };
    let targets = figures[1..programs.len()].iter().map(target).collect();
    Ok((figures, targets))
}

/// Builds frames from clients that belong to other hosts.
fn rejected(wanted: &DesiredState, vip: IpAddr, effort: RunParams) -> Vec<Vec<u8>> {
    let slice = |client| Affinity::Client.slice_of(client, None, wanted.slices, wanted.seed);
    let clients = (0..)
        .map(|number| client(vip, number))
        .filter(|it| wanted.services[0].rejects(slice(*it)));
    clients
        .take(CLIENTS)
        .map(|client| frame(CLUSTER_MAC, client, vip, effort.transport))
        .collect()
}
