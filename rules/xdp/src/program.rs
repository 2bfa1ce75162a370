//! Loads the XDP program and updates its maps.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{Array, HashMap, Map, MapData, MapError, PerCpuArray};
use aya::programs::{ProgramError, Xdp, loaded_programs};
use nix::time::{ClockId, clock_gettime};
use onemac_rules::DesiredState;

use crate::table::{Address, PortBlock, Settings, Slices, Table};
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
        let mut total = 0;
        for service in 0..self.dropped.len() {
            let per_cpu = self
                .dropped
                .get(&service, 0)
                .map_err(map_error("read the counters"))?;
            total += per_cpu.iter().sum::<u64>();
        }
        Ok(total)
    }
}

/// Handle to the XDP program's maps. The program drops packets only until the deadline set by
/// [`Self::renew`]. Dropping this handle does not detach the program.
pub struct XdpFilter {
    settings: Array<MapData, Settings>,
    vips: HashMap<MapData, Address, u8>,
    ports: Array<MapData, PortBlock>,
    services: Array<MapData, Slices>,
    installed: Table,
    /// Deadline on the kernel's monotonic clock, after which all packets pass.
    until_ns: u64,
}

impl XdpFilter {
    /// Loads the program.
    ///
    /// # Errors
    /// Returns an error if this build does not include the program, or if the kernel rejects it.
    pub fn load() -> Result<(Self, Program)> {
        let object = OBJECT.ok_or(Error::NotBuilt)?;
        let mut bpf = Ebpf::load(object).map_err(|error| Error::Load(error.to_string()))?;
        let (fd, id) = load_variant(&mut bpf).map_err(|error| Error::Load(root_cause(&error)))?;

        let filter = XdpFilter {
            settings: take_map(&mut bpf, "settings")?,
            vips: take_map(&mut bpf, "vips")?,
            ports: take_map(&mut bpf, "ports")?,
            services: take_map(&mut bpf, "services")?,
            installed: Table::default(),
            until_ns: 0,
        };
        let dropped = take_map(&mut bpf, "dropped")?;
        Ok((filter, Program { fd, id, dropped }))
    }

    /// Lets through all packets that the rules for `wanted` may accept. Call this before changing
    /// the rules.
    ///
    /// # Errors
    /// Returns an error if a map cannot be written. The program may then drop packets that the new
    /// rules would accept.
    pub fn prepare(&mut self, wanted: &DesiredState) -> Result<()> {
        let table = Table::new(wanted);
        if self.installed.differs_only_in_slices(&table) {
            return self.write_slices(self.installed.intersection(&table).services);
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
        let table = Table::new(wanted);
        if self.installed.differs_only_in_slices(&table) {
            return self.write_slices(table.services);
        }

        self.write_vips_and_ports(&table)
            .map_err(map_error("write the addresses and ports"))?;

        // The slices and the settings are recorded once they have been written.
        self.installed = Table {
            services: Vec::new(),
            settings: Settings::default(),
            ..table.clone()
        };
        self.write_slices(table.services)?;
        self.write_settings(table.settings)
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
        self.write_settings(self.installed.settings)
    }

    fn write_vips_and_ports(&mut self, table: &Table) -> std::result::Result<(), MapError> {
        for removed in self.installed.vips.difference(&table.vips) {
            self.vips.remove(removed)?;
        }
        for vip in &table.vips {
            self.vips.insert(vip, &1, 0)?;
        }

        for high_byte in self.installed.ports.keys().chain(table.ports.keys()) {
            let block = table.ports.get(high_byte).copied().unwrap_or_default();
            self.ports.set(u32::from(*high_byte), &block, 0)?;
        }
        Ok(())
    }

    fn write_settings(&mut self, settings: Settings) -> Result<()> {
        self.settings
            .set(0, &settings.with_deadline(self.until_ns), 0)
            .map_err(map_error("write the settings"))?;
        self.installed.settings = settings;
        Ok(())
    }

    fn write_slices(&mut self, services: Vec<Slices>) -> Result<()> {
        for (number, slices) in (0..).zip(&services) {
            if self.installed.services.get(number as usize) != Some(slices) {
                self.services
                    .set(number, slices, 0)
                    .map_err(map_error("write the slices"))?;
            }
        }

        self.installed.services = services;
        Ok(())
    }
}

fn take_map<T: TryFrom<Map, Error = MapError>>(bpf: &mut Ebpf, name: &str) -> Result<T> {
    let map = bpf
        .take_map(name)
        .ok_or_else(|| Error::Load(format!("it has no map {name}")))?;
    T::try_from(map).map_err(|error| Error::Load(error.to_string()))
}

fn map_error(what: &'static str) -> impl Fn(MapError) -> Error {
    move |error| Error::Map {
        what,
        why: root_cause(&error),
    }
}

/// Loads the first variant that the kernel accepts, and returns its descriptor and ID.
fn load_variant(bpf: &mut Ebpf) -> std::result::Result<(OwnedFd, u32), ProgramError> {
    let mut last_error = None;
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
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.unwrap_or(ProgramError::NotLoaded))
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
