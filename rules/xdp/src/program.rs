//! Loads the XDP program and updates its maps.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{Array, HashMap, MapData, PerCpuArray};
use aya::programs::{ProgramError, Xdp, loaded_programs};
use nix::time::{ClockId, clock_gettime};
use onemac_rules::DesiredState;

use crate::table::{Address, Port, Settings, Slices, Table};
use crate::{Error, NAME, Result};

#[cfg(has_program)]
static OBJECT: Option<&[u8]> = Some(aya::include_bytes_aligned!(concat!(
    env!("OUT_DIR"),
    "/reject.o"
)));
#[cfg(not(has_program))]
static OBJECT: Option<&[u8]> = None;

/// Names of the program's two variants: one for drivers that split large frames, and a fallback for
/// kernels that do not support that.
const PROGRAMS: [&str; 2] = ["onemac_frags", "onemac_reject"];

/// A loaded XDP program, ready to be attached.
pub struct Program {
    /// File descriptor of the program.
    pub fd: OwnedFd,
    /// The kernel's ID for the program.
    pub id: u32,
    dropped: PerCpuArray<MapData, u64>,
}

impl Program {
    /// Returns the number of packets that the program has dropped.
    ///
    /// # Errors
    /// Returns an error if the map cannot be read.
    pub fn dropped(&self) -> Result<u64> {
        let of_all = (0..self.dropped.len()).map(|service| self.dropped.get(&service, 0));
        let sum = of_all
            .map(|counts| counts.map(|counts| counts.iter().sum::<u64>()))
            .sum::<std::result::Result<_, _>>();
        sum.map_err(|why| Error::Map {
            what: "read the counters",
            why: root_cause(&why),
        })
    }
}

/// Handle to the XDP program's maps. The program drops packets only until the deadline set by
/// [`Self::renew`]. Dropping this handle does not detach the program.
pub struct XdpFilter {
    settings: Array<MapData, Settings>,
    vips: HashMap<MapData, Address, u8>,
    ports: Array<MapData, Port>,
    services: Array<MapData, Slices>,
    held: Table,
    /// Deadline on the kernel's monotonic clock, after which all packets pass.
    until_ns: u64,
}

impl XdpFilter {
    /// Loads the program.
    ///
    /// # Errors
    /// Returns an error if this build does not include the program, or if the kernel rejects it.
    pub fn load() -> Result<(Self, Program)> {
        let refused = |why: &dyn std::fmt::Display| Error::Load(why.to_string());
        let mut bpf = Ebpf::load(OBJECT.ok_or(Error::NotBuilt)?).map_err(|e| refused(&e))?;
        let (fd, id) = load_one(&mut bpf).map_err(|e| refused(&root_cause(&e)))?;
        let mut map = |name| {
            bpf.take_map(name)
                .ok_or_else(|| Error::Load(format!("it has no map {name}")))
        };
        let typed = |e: aya::maps::MapError| Error::Load(e.to_string());
        let reject = XdpFilter {
            settings: map("settings")?.try_into().map_err(typed)?,
            vips: map("vips")?.try_into().map_err(typed)?,
            ports: map("ports")?.try_into().map_err(typed)?,
            services: map("services")?.try_into().map_err(typed)?,
            held: Table::default(),
            until_ns: 0,
        };
        Ok((
            reject,
            Program {
                fd,
                id,
                dropped: map("dropped")?.try_into().map_err(typed)?,
            },
        ))
    }

    /// Lets through all packets that the rules for `wanted` may accept. Call this before changing
    /// the rules.
    ///
    /// # Errors
    /// Returns an error if a map cannot be written. The program may then drop packets that the new
    /// rules would accept.
    pub fn prepare(&mut self, wanted: &DesiredState) -> Result<()> {
        let to = Table::new(wanted);
        if self.held.differs_only_in_slices(&to) {
            return self.write_slices(self.held.intersection(&to).services);
        }
        // The VIPs or services are changing, so pass everything until the new rules are installed.
        self.write_settings(Settings::default())
    }

    /// Starts dropping the packets that the rules for `wanted` drop. Call this once those rules are
    /// installed.
    ///
    /// # Errors
    /// Returns an error if a map cannot be written.
    pub fn commit(&mut self, wanted: &DesiredState) -> Result<()> {
        let to = Table::new(wanted);
        if self.held.differs_only_in_slices(&to) {
            return self.write_slices(to.services);
        }
        let failed = |why| Error::Map {
            what: "write the addresses and ports",
            why: root_cause(&why),
        };
        for removed in self.held.vips.difference(&to.vips) {
            self.vips.remove(removed).map_err(failed)?;
        }
        for vip in &to.vips {
            self.vips.insert(vip, 1, 0).map_err(failed)?;
        }
        for port in self.held.ports.keys().chain(to.ports.keys()) {
            let having = to.ports.get(port).copied().unwrap_or_default();
            self.ports
                .set(u32::from(*port), having, 0)
                .map_err(failed)?;
        }
        self.held = Table {
            services: Vec::new(),
            settings: Settings::default(),
            ..to.clone()
        };
        self.write_slices(to.services)?;
        self.write_settings(to.settings)
    }

    /// Extends the deadline for dropping packets to `time` from now.
    ///
    /// # Errors
    /// Returns an error if a map cannot be written.
    pub fn renew(&mut self, time: Duration) -> Result<()> {
        let now = clock_gettime(ClockId::CLOCK_MONOTONIC_COARSE)
            .map(Duration::from)
            .unwrap_or_default();
        self.until_ns = u64::try_from((now + time).as_nanos()).unwrap_or(u64::MAX);
        self.write_settings(self.held.settings)
    }

    fn write_settings(&mut self, settings: Settings) -> Result<()> {
        let failed = |why| Error::Map {
            what: "write the settings",
            why: root_cause(&why),
        };
        self.settings
            .set(0, settings.with_deadline(self.until_ns), 0)
            .map_err(failed)?;
        self.held.settings = settings;
        Ok(())
    }

    fn write_slices(&mut self, services: Vec<Slices>) -> Result<()> {
        let failed = |why| Error::Map {
            what: "write the slices",
            why: root_cause(&why),
        };
        for (number, slices) in (0..).zip(&services) {
            if self.held.services.get(number as usize) != Some(slices) {
                self.services.set(number, *slices, 0).map_err(failed)?;
            }
        }
        self.held.services = services;
        Ok(())
    }
}

fn load_one(bpf: &mut Ebpf) -> std::result::Result<(OwnedFd, u32), ProgramError> {
    let mut last = None;
    for name in PROGRAMS {
        let Some(program) = bpf.program_mut(name) else {
            continue;
        };
        let program: &mut Xdp = program.try_into()?;
        match program.load() {
            Ok(()) => {
                let fd = program
                    .fd()?
                    .as_fd()
                    .try_clone_to_owned()
                    .map_err(ProgramError::IOError)?;
                return Ok((fd, program.info()?.id()));
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or(ProgramError::NotLoaded))
}

/// Whether the program with this ID was loaded by this agent or an earlier one.
#[must_use]
pub fn is_ours(id: u32) -> bool {
    loaded_programs()
        .flatten()
        .any(|program| program.id() == id && program.name().starts_with(NAME.as_bytes()))
}

/// Returns the message of an error's root cause, which is the reason given by the kernel.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut error = error;
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
