//! Creates memory pressure. Either the agents share a small cgroup with processes that need more
//! memory than its limit, or other processes write to more memory than the whole machine has.
//!
//! Existing swap is used, but none is created. Without swap, the agents only lose file-backed pages
//! (including their executables), and the rest of the machine is unaffected.

use std::fmt;
use std::fs::{self, File};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::unistd::Pid;

use crate::lab::Lab;
use crate::measure::watch::memory_kib;
use crate::processes::cgroup::Cgroup;
use crate::processes::process::Process;

/// Memory limit of the cgroup in bytes, shared by four agents and the memory hogs.
const LIMIT: u64 = 128 << 20;
/// Size of the file that is read repeatedly, in bytes.
const FILE: u64 = 1 << 30;
/// The command-line option that makes the current executable call [`write_memory`].
const WRITE_MEMORY: &str = "--write-memory";
/// Number of bytes that each writer process writes. Together, the writers exceed the machine's
/// memory.
const BYTES_PER_WRITER: u64 = 128 << 20;
/// Timeout for the machine to start swapping. An emulated machine takes a long time to write that
/// much memory.
const SWAP_TIMEOUT: Duration = Duration::from_mins(5);
/// The kernel's page size in bytes.
const PAGE: u64 = 4096;

/// A cgroup under memory pressure. Dropping it terminates the memory hogs, moves the agents out and
/// removes the cgroup.
#[derive(Debug)]
pub struct MemoryPressure {
    hogs: Vec<Process>,
    group: Cgroup,
    /// Human-readable description of the memory pressure.
    pub description: String,
}

impl MemoryPressure {
    /// Puts all agents of a lab under memory pressure.
    ///
    /// # Errors
    /// Returns an error if memory cgroups are unavailable or cannot be modified.
    pub fn start(lab: &Lab) -> Result<Self> {
        let group = Cgroup::with_memory_limit(&format!("{}memory", lab.prefix()), LIMIT)?;
        lab.hosts()
            .iter()
            .filter_map(|host| host.agent_pid())
            .try_for_each(|pid| group.add(pid))?;
        let swap = has_swap()?;
        let mut pressure = Self {
            hogs: Vec::new(),
            group,
            description: String::new(),
        };
        let file = lab.dir().join("eaten");
        File::create(&file)?.set_len(FILE)?;
        let read = format!("while :; do cat {} >/dev/null; done", file.display());
        // dd repeatedly writes to its buffer, which is anonymous memory. Let it exceed the limit
        // only if it can be swapped out.
        let own = if swap { LIMIT } else { LIMIT / 4 };
        let write =
            format!("while :; do dd if=/dev/zero of=/dev/null bs={own} count=50 2>/dev/null; done");
        for script in [&read, &write] {
            let mut command = Command::new("sh");
            // Each process joins the cgroup before it allocates memory.
            let join = format!("echo $$ > {}", pressure.group.members_file().display());
            command.args(["-c", &format!("{join} && {script}")]);
            let log = lab.dir().join("eaters.log");
            pressure
                .hogs
                .push(Process::start(command, "an eater of memory", &log, false)?);
        }
        pressure.description = format!(
            "{} MiB of memory for all agents, a reader of a file of {} MiB and a writer of {} MiB \
             of its own; {}",
            LIMIT >> 20,
            FILE >> 20,
            own >> 20,
            if swap {
                "the machine's swap is used"
            } else {
                "the machine has no swap"
            }
        );
        Ok(pressure)
    }
}

/// Repeatedly writes to `bytes` bytes of memory until the process is terminated.
///
/// No page is left all zeros, because Linux 6.12 only records the existence of such a page instead
/// of writing it to swap.
pub fn write_memory(bytes: usize) -> ! {
    let mut memory = vec![0_u8; bytes];
    for turn in (1..=u8::MAX).cycle() {
        memory
            .iter_mut()
            .step_by(PAGE as usize)
            .for_each(|first| *first = turn);
        std::hint::black_box(&mut memory);
    }
    unreachable!("a cycle has no end")
}

/// Keeps the whole machine swapping. The writer processes are terminated on drop.
#[derive(Debug)]
pub struct Swapping {
    _writers: Vec<Process>,
    written: u64,
    before: SwapCounters,
}

impl Swapping {
    /// Starts processes that repeatedly write to 1.5 times the machine's memory, and returns once
    /// the machine is swapping.
    ///
    /// # Errors
    /// Returns an error if the machine has too little swap space or does not start swapping.
    pub fn start(lab: &Lab) -> Result<Self> {
        let (memory, swap) = (meminfo("MemTotal")?, meminfo("SwapFree")?);
        let wanted = memory + memory / 2;
        ensure!(
            swap >= memory,
            "{} MiB of swap for {} MiB of memory",
            swap >> 20,
            memory >> 20
        );
        let before = SwapCounters::now()?;
        let program = std::env::current_exe().context("no program to write memory")?;
        let writers = (0..wanted / BYTES_PER_WRITER).map(|_| {
            let mut command = Command::new("sh");
            // Make these processes the OOM killer's first choice in case swap runs out too, and
            // give them a normal priority regardless of the caller's.
            let script = "echo 1000 >/proc/self/oom_score_adj; exec nice -n 20 \"$0\" \"$@\"";
            command.args(["-c", script]).arg(&program).args([
                "hostile",
                WRITE_MEMORY,
                &BYTES_PER_WRITER.to_string(),
            ]);
            Process::start(
                command,
                "a writer of memory",
                &lab.dir().join("writers.log"),
                false,
            )
        });
        let swapping = Self {
            _writers: writers.collect::<Result<_>>()?,
            written: wanted,
            before,
        };
        lab.wait_until("the machine swaps", SWAP_TIMEOUT, || {
            Ok((SwapCounters::now()?.out - swapping.before.out) * PAGE >= memory / 8)
        })?;
        Ok(swapping)
    }

    /// Returns swap statistics for the time since the writers started.
    ///
    /// # Errors
    /// Returns an error if the kernel does not report swap activity or an agent is not running.
    pub fn stats(&self, lab: &Lab) -> Result<SwapStats> {
        let now = SwapCounters::now()?;
        let mut agents = Vec::new();
        for host in lab.hosts() {
            agents.push(ProcessMemory::for_pid(
                host.agent_pid()
                    .with_context(|| format!("{} has no agent", host.name()))?,
            )?);
        }
        Ok(SwapStats {
            written: self.written,
            memory: meminfo("MemTotal")?,
            out: (now.out - self.before.out) * PAGE,
            back: (now.back - self.before.back) * PAGE,
            agents_locked: agents.iter().map(|agent| agent.locked).sum(),
            agents_out: agents.iter().map(|agent| agent.out).sum(),
        })
    }
}

/// Swap statistics of the machine, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct SwapStats {
    written: u64,
    memory: u64,
    out: u64,
    back: u64,
    agents_locked: u64,
    /// Number of bytes of the agents' own memory that are swapped out. This is 0 as long as all of
    /// it is locked.
    pub agents_out: u64,
}

impl fmt::Display for SwapStats {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} MiB written repeatedly, of {} MiB that the machine has; {} MiB swapped out, {} \
             MiB in; agents: {} KiB locked, {} KiB swapped out",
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
struct ProcessMemory {
    locked: u64,
    out: u64,
}

impl ProcessMemory {
    fn for_pid(pid: Pid) -> Result<Self> {
        Ok(Self {
            locked: memory_kib(pid, "VmLck")? << 10,
            out: memory_kib(pid, "VmSwap")? << 10,
        })
    }
}

/// Number of pages that the kernel has swapped out and in since boot.
#[derive(Debug)]
struct SwapCounters {
    out: u64,
    back: u64,
}

impl SwapCounters {
    fn now() -> Result<Self> {
        let text = fs::read_to_string("/proc/vmstat").context("no /proc/vmstat")?;
        let count = |name| number_after(&text, name);
        Ok(Self {
            out: count("pswpout ")?,
            back: count("pswpin ")?,
        })
    }
}

/// Returns a value from `/proc/meminfo`, in bytes.
fn meminfo(name: &str) -> Result<u64> {
    let text = fs::read_to_string("/proc/meminfo").context("no /proc/meminfo")?;
    Ok(number_after(&text, &format!("{name}:"))? << 10)
}

fn number_after(text: &str, name: &str) -> Result<u64> {
    let rest = text
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .with_context(|| format!("no {name}"))?;
    let number = rest.split_whitespace().next().unwrap_or_default();
    number.parse().with_context(|| format!("{name} {number}"))
}

fn has_swap() -> Result<bool> {
    let swaps = fs::read_to_string("/proc/swaps").context("no /proc/swaps")?;
    ensure!(!swaps.is_empty(), "/proc/swaps is empty");
    Ok(swaps.lines().count() > 1)
}
