//! Replaces a lab's veth pairs with pairs of tap devices, between which a thread copies frames.
//!
//! A veth pair charges the receiver's work to the sender, and passes 64 KB segments whole. With
//! these cables, a host sends with TSO, and receives ordinary frames with GRO in a kernel thread of
//! its own, whose CPU time can be read.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::libc;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::unistd::{Pid, gettid};
use onemac_test_env::{Host, Lab, Netns, addr, run};

use crate::tap;

/// Holds the frames of all concurrent downloads.
const QUEUE_LEN: u32 = 20_000;

/// Rewires all hosts, and returns the kernel threads in which they receive.
pub fn rewire(lab: &Lab) -> Result<Vec<Pid>> {
    let mut ends = Vec::new();
    let mut receivers = Vec::new();

    for host in lab.hosts() {
        host.remove_nic()?;
        ends.push(create_port(lab.switch().netns(), &host.port())?);

        let (nic, receiver) = create_nic(host)?;
        ends.push(nic);
        receivers.push(receiver);
    }

    std::thread::spawn(move || {
        if let Err(error) = copy_frames(&ends) {
            eprintln!("the cables have failed: {error:#}");
        }
    });
    Ok(receivers)
}

/// Moves a thread to the CPU on which everything is measured. It does not preempt the others there,
/// so that each works in batches, as on a busy server.
pub fn share_cpu(thread: Pid) -> Result<()> {
    let last_cpu = std::thread::available_parallelism()?.get() - 1;
    let thread = thread.to_string();

    run(
        "taskset",
        &["--cpu-list", "--pid", &last_cpu.to_string(), &thread],
    )?;
    run("chrt", &["--batch", "--pid", "0", &thread]).map(drop)
}

fn create_port(switch: &Netns, name: &str) -> Result<File> {
    let port = switch.within(|| tap::create(name, libc::IFF_VNET_HDR))?;
    set_offloads(&port, libc::TUN_F_CSUM)?;
    switch.ip(&format!(
        "link set {name} txqueuelen {QUEUE_LEN} master br0 up"
    ))?;
    Ok(port)
}

fn create_nic(host: &Host) -> Result<(File, Pid)> {
    let netns = host.netns();

    // The kernel thread is named after the device, so the name must be unique on this machine.
    let name = netns.within(|| Ok(format!("w{}", gettid())))?;
    let nic = netns.within(|| tap::create(&name, libc::IFF_VNET_HDR | libc::IFF_NAPI))?;
    set_offloads(&nic, libc::TUN_F_CSUM | libc::TUN_F_TSO4)?;

    let script = format!("echo 1 >/sys/class/net/{name}/threaded");
    netns.run("sh", &["-c", &script])?;
    let receiver = run("pgrep", &[format!("^napi/{name}-")])
        .context("the kernel's threads are not visible, as in a container")?;

    netns.ip(&format!(
        "link set {name} name eth0 address {} txqueuelen {QUEUE_LEN}\n\
         link set eth0 up\n\
         addr add {}/24 dev eth0\n\
         route add default via {} congctl cubic",
        host.mac(),
        host.v4(),
        addr::ROUTER4
    ))?;
    Ok((nic, Pid::from_raw(receiver.trim().parse()?)))
}

fn set_offloads(device: &File, offloads: libc::c_uint) -> Result<()> {
    let offloads = libc::c_ulong::from(offloads);
    // SAFETY: The file is open, and this request takes its argument by value.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) };
    Errno::result(result).context("setting a tap device's offloads")?;
    Ok(())
}

/// Copies frames between ends 0 and 1, 2 and 3, and so on, until the process exits.
fn copy_frames(ends: &[File]) -> Result<()> {
    share_cpu(gettid())?;

    let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
    for (index, end) in (0..).zip(ends) {
        let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLET;
        epoll.add(end, EpollEvent::new(flags, index))?;
    }

    let mut events = vec![EpollEvent::empty(); ends.len()];
    let mut frame = vec![0; 1 << 17];
    loop {
        let ready = match epoll.wait(&mut events, EpollTimeout::NONE) {
            Err(Errno::EINTR) => continue,
            result => result?,
        };

        for event in &events[..ready] {
            let index = event.data() as usize;
            while let Ok(length) = (&ends[index]).read(&mut frame) {
                // A device that is down loses the frame.
                let _ = (&ends[index ^ 1]).write(&frame[..length]);
            }
        }
    }
}
