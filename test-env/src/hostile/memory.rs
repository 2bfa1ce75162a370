//! Too little memory: the agents share a cgroup of a small limit with programs that need more than that, or programs write more
//! than the whole machine has.
//!
//! Swap is used if the machine has it; none is made. Without it, the agents lose only pages that can be read again from a file
//! (programs among them), and the rest of the machine is not affected.

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::unistd::Pid;

use crate::lab::Lab;
use crate::process::Process;

/// Limit of the cgroup in bytes, for four agents and the eaters together.
const LIMIT: u64 = 128 << 20;
/// Size of the file that is read again and again, in bytes.
const FILE: u64 = 1 << 30;
/// The option with which the running program calls [`write_memory`].
const WRITE_MEMORY: &str = "--write-memory";
/// Bytes that each process writes, of those that together write more than the machine has.
const WRITTEN_BY_EACH: u64 = 128 << 20;
/// Time limit until the machine swaps; an emulated one takes long to write that much.
const SWAPS_WITHIN: Duration = Duration::from_secs(300);
/// Size of a page, the kernel's unit, in bytes.
const PAGE: u64 = 4096;

/// A cgroup under pressure. Dropping it ends the eaters, lets the agents out and removes the group.
#[derive(Debug)]
pub struct Pressure {
    eaters: Vec<Process>,
    group: PathBuf,
    /// Description of the pressure.
    pub what: String,
}

impl Pressure {
    /// Puts all agents of a lab under pressure.
    ///
    /// # Errors
    /// When this machine has no memory cgroups, or they cannot be changed.
    pub fn start(lab: &Lab) -> Result<Self> {
        let v1 = Path::new("/sys/fs/cgroup/memory");
        let root = if v1.is_dir() { v1 } else { Path::new("/sys/fs/cgroup") };
        let group = root.join(format!("{}memory", lab.prefix()));
        if !v1.is_dir() {
            let _ = fs::write(root.join("cgroup.subtree_control"), "+memory");
        }
        fs::create_dir(&group).with_context(|| format!("no memory cgroup at {}", group.display()))?;
        let swap = has_swap()?;
        let mut pressure = Self { eaters: Vec::new(), group, what: String::new() };
        let limit = if v1.is_dir() { "memory.limit_in_bytes" } else { "memory.max" };
        pressure.write(limit, LIMIT)?;
        if v1.is_dir() {
            // The agents' present memory is charged to the group too: their own, and the files that they map.
            let _ = pressure.write("memory.move_charge_at_immigrate", 3);
        }
        for pid in lab.hosts().iter().filter_map(|host| host.agent_pid()) {
            pressure.join(pid)?;
        }
        let file = lab.dir().join("eaten");
        File::create(&file)?.set_len(FILE)?;
        let read = format!("while :; do cat {} >/dev/null; done", file.display());
        // dd's buffer is its own memory, written again and again. It exceeds the limit only if it can be swapped out.
        let own = if swap { LIMIT } else { LIMIT / 4 };
        let write = format!("while :; do dd if=/dev/zero of=/dev/null bs={own} count=50 2>/dev/null; done");
        for script in [&read, &write] {
            let mut command = Command::new("sh");
            // The programs join the group before they use memory.
            let join = format!("echo $$ > {}/cgroup.procs", pressure.group.display());
            command.args(["-c", &format!("{join} && {script}")]);
            let log = lab.dir().join("eaters.log");
            pressure.eaters.push(Process::start(command, "an eater of memory", &log, false)?);
        }
        pressure.what = format!(
            "{} MiB of memory for all agents, a reader of a file of {} MiB and a writer of {} MiB of its own; {}",
            LIMIT >> 20,
            FILE >> 20,
            own >> 20,
            if swap { "the machine's swap is used" } else { "the machine has no swap" }
        );
        Ok(pressure)
    }

    fn join(&self, pid: Pid) -> Result<()> {
        self.write("cgroup.procs", pid)
    }

    fn write(&self, file: &str, value: impl ToString) -> Result<()> {
        let path = self.group.join(file);
        fs::write(&path, value.to_string()).with_context(|| format!("could not write {}", path.display()))
    }
}

impl Drop for Pressure {
    fn drop(&mut self) {
        self.eaters.clear();
        let root = self.group.parent().unwrap_or(&self.group);
        let left = fs::read_to_string(self.group.join("cgroup.procs")).unwrap_or_default();
        for pid in left.lines() {
            let _ = fs::write(root.join("cgroup.procs"), pid);
        }
        if let Err(error) = fs::remove_dir(&self.group) {
            eprintln!("{} stays: {error}", self.group.display());
        }
    }
}

/// Writes this many bytes of memory again and again, until the process ends.
///
/// No page is all zeros: Linux 6.12 only records that such a page was, and writes nothing to the disk.
pub fn write_memory(bytes: usize) -> ! {
    let mut memory = vec![0_u8; bytes];
    for turn in (1..=u8::MAX).cycle() {
        memory.iter_mut().step_by(PAGE as usize).for_each(|first| *first = turn);
        std::hint::black_box(&mut memory);
    }
    unreachable!("a cycle has no end")
}

/// A machine that swaps, with everything on it. Dropping it ends the writers.
#[derive(Debug)]
pub struct Swapping {
    _writers: Vec<Process>,
    written: u64,
    before: Swapped,
}

impl Swapping {
    /// Starts programs that write half as much more memory than the machine has, again and again; returns when it swaps.
    ///
    /// # Errors
    /// When the machine has too little swap for that, or does not swap in spite of it.
    pub fn start(lab: &Lab) -> Result<Self> {
        let (memory, swap) = (meminfo("MemTotal")?, meminfo("SwapFree")?);
        let wanted = memory + memory / 2;
        ensure!(swap >= memory, "{} MiB of swap for {} MiB of memory", swap >> 20, memory >> 20);
        let before = Swapped::now()?;
        let program = std::env::current_exe().context("no program to write memory")?;
        let writers = (0..wanted / WRITTEN_BY_EACH).map(|_| {
            let mut command = Command::new("sh");
            // These processes are the first to be killed if that memory runs out too; and they have an ordinary priority,
            // whatever that of the caller is.
            let script = "echo 1000 >/proc/self/oom_score_adj; exec nice -n 20 \"$0\" \"$@\"";
            command.args(["-c", script]).arg(&program).args([
                "hostile",
                WRITE_MEMORY,
                &WRITTEN_BY_EACH.to_string(),
            ]);
            Process::start(command, "a writer of memory", &lab.dir().join("writers.log"), false)
        });
        let swapping = Self { _writers: writers.collect::<Result<_>>()?, written: wanted, before };
        lab.wait_until("the machine swaps", SWAPS_WITHIN, || {
            Ok((Swapped::now()?.out - swapping.before.out) * PAGE >= memory / 8)
        })?;
        Ok(swapping)
    }

    /// Numbers of bytes swapped since the writers began.
    ///
    /// # Errors
    /// When the kernel does not report what it swaps, or an agent does not run.
    pub fn so_far(&self, lab: &Lab) -> Result<SoFar> {
        let now = Swapped::now()?;
        let mut agents = Vec::new();
        for host in lab.hosts() {
            agents.push(Residence::of(
                host.agent_pid().with_context(|| format!("{} has no agent", host.name()))?,
            )?);
        }
        Ok(SoFar {
            written: self.written,
            memory: meminfo("MemTotal")?,
            out: (now.out - self.before.out) * PAGE,
            back: (now.back - self.before.back) * PAGE,
            agents_locked: agents.iter().map(|agent| agent.locked).sum(),
            agents_out: agents.iter().map(|agent| agent.out).sum(),
        })
    }
}

/// Numbers of bytes that a machine has swapped.
#[derive(Clone, Copy, Debug)]
pub struct SoFar {
    written: u64,
    memory: u64,
    out: u64,
    back: u64,
    agents_locked: u64,
    /// Swapped bytes of the agents' own memory: 0 as long as all of it is locked.
    pub agents_out: u64,
}

impl fmt::Display for SoFar {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} MiB written repeatedly, of {} MiB that the machine has; {} MiB swapped out, {} MiB in; \
             agents: {} KiB locked, {} KiB swapped out",
            self.written >> 20,
            self.memory >> 20,
            self.out >> 20,
            self.back >> 20,
            self.agents_locked >> 10,
            self.agents_out >> 10
        )
    }
}

/// Locked and swapped memory of a process, in bytes.
#[derive(Debug)]
struct Residence {
    locked: u64,
    out: u64,
}

impl Residence {
    fn of(pid: Pid) -> Result<Self> {
        let path = format!("/proc/{pid}/status");
        let text = fs::read_to_string(&path).with_context(|| format!("no {path}"))?;
        let bytes = |name| Ok::<u64, anyhow::Error>(number_after(&text, name)? << 10);
        Ok(Self { locked: bytes("VmLck:")?, out: bytes("VmSwap:")? })
    }
}

/// Pages that the kernel has swapped since it started.
#[derive(Debug)]
struct Swapped {
    out: u64,
    back: u64,
}

impl Swapped {
    fn now() -> Result<Self> {
        let text = fs::read_to_string("/proc/vmstat").context("no /proc/vmstat")?;
        let count = |name| number_after(&text, name);
        Ok(Self { out: count("pswpout ")?, back: count("pswpin ")? })
    }
}

/// A line of /proc/meminfo, in bytes.
fn meminfo(name: &str) -> Result<u64> {
    let text = fs::read_to_string("/proc/meminfo").context("no /proc/meminfo")?;
    Ok(number_after(&text, &format!("{name}:"))? << 10)
}

fn number_after(text: &str, name: &str) -> Result<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)).with_context(|| format!("no {name}"))?;
    let number = rest.split_whitespace().next().unwrap_or_default();
    number.parse().with_context(|| format!("{name} {number}"))
}

fn has_swap() -> Result<bool> {
    let swaps = fs::read_to_string("/proc/swaps").context("no /proc/swaps")?;
    ensure!(!swaps.is_empty(), "/proc/swaps is empty");
    Ok(swaps.lines().count() > 1)
}
