//! Reads and writes sysctls, and saves their original values so that they can be restored. The LRO
//! setting of NICs is saved in the same way, under the path `ethtool/DEVICE/lro`.
//!
//! Some sysctls need the kernel's RTNL lock, and the kernel busy-waits for it by restarting the
//! system call. A real-time thread would then keep the lock's holder from running, so these
//! accesses are made with normal priority.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use onemac_rules::sysctl::Sysctl;
use serde::{Deserialize, Serialize};

use super::interfaces::{ethtool, modes};
use super::lock::{Lock, common_file};
use crate::config::instance;
use crate::observe::conditions::KernelFault;
use crate::observe::warnings::Warnings;
use crate::storage::catalog::SYSCTLS;
use crate::util::container::WRITABLE_SYSCTLS;
use crate::util::error::Result;
use crate::util::files;
use crate::util::files::Origin;
use crate::util::priority::without_realtime;

/// Where the IPVS engine keeps its own records, below the run directory.
pub const IPVS_DIRECTORY: &str = "ipvs";

/// The original values of changed sysctls that outlive the agent. They are stored in the run
/// directory so that `onemac clean` can restore them after an agent is killed.
pub struct SavedSysctls {
    file: PathBuf,
    former: Vec<SavedValue>,
}

/// Contents of the state file.
#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    origin: Origin,
    former: Vec<SavedValue>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct SavedValue {
    path: String,
    was: u32,
    now: u32,
    /// Whether forwarding was already enabled on all interfaces.
    #[serde(default)]
    forwarded: bool,
}

impl SavedSysctls {
    /// Loads the sysctls that a previous run in this directory changed and did not restore. An
    /// unreadable file is renamed, since its contents cannot be recovered anyway.
    pub fn load(run_dir: &Path, warnings: &Warnings) -> Result<Self> {
        Self::from_file(SYSCTLS.path(run_dir), warnings)
    }

    fn from_file(file: PathBuf, warnings: &Warnings) -> Result<Self> {
        let former = match fs::read(&file).map(|text| serde_json::from_slice::<Record>(&text)) {
            Ok(Ok(record)) if record.origin.is_valid(&file)? => record.former,
            Ok(Err(error)) => {
                rename_corrupt_file(&file, &error, warnings)?;
                Vec::new()
            }
            _ => Vec::new(),
        };
        Ok(SavedSysctls { file, former })
    }

    /// Returns the paths of the settings to restore.
    pub fn paths(&self) -> Vec<String> {
        self.former.iter().map(|f| f.path.clone()).collect()
    }

    /// Returns the paths of the settings that were 0 before they were changed by this agent, by its
    /// IPVS engine, or by an instance that has stopped since and left them to the others.
    pub fn switched_on(&self) -> Vec<String> {
        let warnings = Warnings::default();
        let of_ipvs = Self::load(&self.file.with_file_name(IPVS_DIRECTORY), &warnings);
        let shared = common_file("sysctls").and_then(|file| Self::from_file(file, &warnings));

        let records = of_ipvs.iter().chain(&shared).chain([self]);
        let all = records.flat_map(|record| &record.former);
        all.filter(|former| former.was == 0)
            .map(|former| former.path.clone())
            .collect()
    }

    /// Saves the original values and sets the desired ones. Returns a description of each change.
    pub fn apply(&mut self, settings: &[Sysctl]) -> Result<Vec<String>> {
        let mut changed = Vec::new();
        for setting in settings {
            let Some(own) = unmet(setting)? else { continue };
            self.remember(&setting.path, own, setting.value)?;
            write_checked(setting)?;
            changed.push(describe_change(setting, own));
        }
        Ok(changed)
    }

    /// Turns off LRO on an interface and below it, as the kernel does when forwarding is enabled.
    /// Packets that the NIC has merged cannot be sent on. Returns a description of each change, and
    /// the first failure.
    pub fn disable_lro(&mut self, interface: &str) -> (Vec<String>, Option<KernelFault>) {
        let mut changed = Vec::new();
        let mut fault = None;

        // Turning it off on a bond also changes its members, so they come first here, and last when
        // it is restored.
        for device in modes::stack(interface).into_iter().rev() {
            if !ethtool::lro(&device).unwrap_or(false) {
                continue;
            }

            match self.save_and_disable_lro(&device) {
                Ok(()) => {
                    tracing::info!(
                        "turned off large receive offload (LRO) on {device}, so that packets can \
                         be relayed"
                    );
                    changed.push(format!("{device} had LRO on"));
                }
                Err(error) => {
                    fault.get_or_insert(KernelFault::LroEnabled {
                        interface: device,
                        error,
                    });
                }
            }
        }
        (changed, fault)
    }

    fn save_and_disable_lro(&mut self, device: &str) -> std::result::Result<(), String> {
        self.remember(&lro_path(device), 1, 0)
            .map_err(|error| error.to_string())?;
        ethtool::set_lro(device, false).map_err(|error| error.to_string())
    }

    /// Restores the sysctls with this name that are no longer needed, meaning those not in
    /// `wanted`.
    pub fn release(&mut self, name: &str, wanted: &[Sysctl]) -> Result<()> {
        self.release_if(|former| {
            let has_name = former.path.rsplit('/').next() == Some(name);
            has_name && !wanted.iter().any(|setting| setting.path == former.path)
        })
    }

    /// Restores a sysctl if it was changed for this setting.
    pub fn undo(&mut self, setting: &Sysctl) -> Result<()> {
        self.release_if(|former| former.path == setting.path && former.now == setting.value)
    }

    fn release_if(&mut self, is_unneeded: impl Fn(&SavedValue) -> bool) -> Result<()> {
        let unneeded = self.former.extract_if(.., |former| is_unneeded(former));
        let released: Vec<SavedValue> = unneeded.collect();
        if released.is_empty() {
            return Ok(());
        }

        for former in released {
            let is_untouched = read(&former.path).is_ok_and(|value| value == former.now);
            if is_untouched {
                write(&former.path, former.was)?;
            }
        }
        self.save()
    }

    /// Updates the saved sysctl paths after an interface is renamed.
    pub fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        let mut is_changed = false;
        for former in &mut self.former {
            let path = if former.path == lro_path(from) {
                lro_path(to)
            } else {
                former
                    .path
                    .replace(&format!("/conf/{from}/"), &format!("/conf/{to}/"))
            };
            is_changed |= former.path != path;
            former.path = path;
        }

        if !is_changed {
            return Ok(());
        }
        self.save()
    }

    /// Clears any `all` sysctl that would override these settings. Its value is first copied to
    /// every other interface and to the default for new ones, so that their behaviour does not
    /// change.
    pub fn clear_global_overrides(&mut self, settings: &[Sysctl]) -> Result<Vec<String>> {
        let mut changed = Vec::new();
        for setting in settings {
            let Some(all) = &setting.combined_with else {
                continue;
            };
            let value = read(all)?;
            if setting.is_met(setting.value, Some(value)) {
                continue;
            }

            tracing::info!(
                "{} is {value}, which would also apply to onemac's interface; setting it on each \
                 of the other interfaces instead",
                dotted(all)
            );
            self.copy_to_interfaces(all, value, &setting.path)?;

            self.remember(all, value, 0)?;
            write(all, 0)?;
            changed.push(format!("{} was {value}", dotted(all)));
        }
        Ok(changed)
    }

    /// Raises each interface's counterpart of the `all` sysctl to `value`, except for one path.
    fn copy_to_interfaces(&mut self, all: &str, value: u32, except: &str) -> Result<()> {
        for path in per_interface_paths(all)? {
            // An interface and its sysctls can disappear at any time.
            let Ok(own) = read(&path) else { continue };
            if path == except || own >= value {
                continue;
            }

            self.remember(&path, own, value)?;
            if let Err(error) = write(&path, value)
                && read(&path).is_ok()
            {
                return Err(error);
            }
        }
        Ok(())
    }

    fn remember(&mut self, path: &str, was: u32, now: u32) -> Result<()> {
        if self.former.iter().any(|f| f.path == path && f.now == now) {
            // Another process has reset the value. Skip saving, so that a full disk cannot prevent
            // setting it again.
            return Ok(());
        }

        let before = self.former.clone();
        // If an earlier run saved a value, keep it, since that is the original.
        match self.former.iter_mut().find(|f| f.path == path) {
            Some(former) => former.now = now,
            None => {
                let forwarded = forwards_on_all(path);
                self.former.push(SavedValue {
                    path: path.into(),
                    was,
                    now,
                    forwarded,
                });
            }
        }

        let outcome = self.save();
        if outcome.is_err() {
            self.former = before;
        }
        outcome
    }

    /// Restores the original values, except those that another process has changed since. Other
    /// instances may rely on sysctls that were already set, so the last instance to stop restores
    /// them.
    pub fn restore(&mut self) -> Result<()> {
        // Two instances may stop at the same time. Restore the values even if the lock cannot be
        // acquired.
        let _common = Lock::acquire_common();
        let mut shared = Self::from_file(common_file("sysctls")?, &Warnings::default())?;

        if instance::other_instances_exist() {
            shared.take_from(self);
            shared.save()?;
        } else if instance::agent_interfaces().is_empty() {
            self.take_from(&mut shared);
            let restored = self.write_original_values();
            // The shared list is empty now, so this only removes its file.
            let removed = shared.write_original_values();
            return restored.and(removed);
        }

        self.write_original_values()
    }

    /// Moves the saved values from `other` into this list, merging consecutive changes to the same
    /// sysctl.
    fn take_from(&mut self, other: &mut Self) {
        for new in std::mem::take(&mut other.former) {
            match self.former.iter_mut().find(|known| known.path == new.path) {
                Some(known) if known.now == new.was => known.now = new.now,
                Some(known) if known.was == new.now => known.was = new.was,
                Some(_) => {}
                None => self.former.push(new),
            }
        }
    }

    /// Writes the original values back and removes the state file.
    fn write_original_values(&mut self) -> Result<()> {
        let mut outcome = Ok(());
        for former in std::mem::take(&mut self.former).into_iter().rev() {
            outcome = outcome.and(former.restore());
        }
        outcome?;

        match fs::remove_file(&self.file) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                Err(failed!("cannot remove {}: {e}", self.file.display()))
            }
            _ => Ok(()),
        }
    }

    fn save(&self) -> Result<()> {
        let record = Record {
            origin: Origin::current(),
            former: self.former.clone(),
        };
        files::write(&self.file, &record).map_err(cannot!("write {}", self.file.display()))
    }
}

impl SavedValue {
    /// Writes the original value back, unless something else has changed the setting since.
    fn restore(&self) -> Result<()> {
        let path = &self.path;
        let Ok(value) = read(path) else {
            // The interface and its sysctls no longer exist.
            return Ok(());
        };

        // Enabling forwarding globally overwrote the value on every interface, so it is no longer
        // ours to restore.
        if !self.forwarded && forwards_on_all(path) {
            tracing::info!(
                "forwarding is now enabled on all interfaces, so {path} is not restored"
            );
            return Ok(());
        }

        if value == self.now {
            return write(path, self.was);
        }

        // With the original value, the change was never made or has been undone.
        if value != self.was {
            tracing::info!("another program has set {path} to {value}, so it is not restored");
        }
        Ok(())
    }
}

/// Renames a corrupt file so that the operator can inspect it.
fn rename_corrupt_file(file: &Path, error: &serde_json::Error, warnings: &Warnings) -> Result<()> {
    let backup = file.with_extension("json.broken");
    fs::rename(file, &backup).map_err(cannot!("rename the damaged file {}", file.display()))?;
    warnings.raise(KernelFault::SysctlBackupUnreadable {
        file: file.into(),
        moved_to: backup,
        error: error.to_string(),
    });
    Ok(())
}

/// Fails if IP forwarding is disabled on this interface for the address family of any VIP. The
/// agent leaves enabling it to the operator, because it does not know where the host is allowed to
/// forward traffic.
pub fn require_forwarding(device: &str, vips: &[IpAddr]) -> Result<()> {
    for (is_v4, version, all) in [
        (true, "ipv4", "ipv4.ip_forward"),
        (false, "ipv6", "ipv6.conf.all.forwarding"),
    ] {
        let is_needed = vips.iter().any(|vip| vip.is_ipv4() == is_v4);
        if is_needed && read(&format!("net/{version}/conf/{device}/forwarding"))? == 0 {
            return Err(failed!(
                "`router: true` is set, but IP forwarding is disabled on this host; run `sysctl \
                 -w net.{all}=1` and add the setting to /etc/sysctl.d"
            ));
        }
    }
    Ok(())
}

/// Enables all IP forwarding. This is meant for temporary network namespaces, which no operator
/// configures.
pub fn forward_all() -> Result<()> {
    write("net/ipv4/ip_forward", 1).and(write("net/ipv6/conf/all/forwarding", 1))
}

/// Returns whether this path is a per-interface forwarding sysctl and forwarding is enabled
/// globally.
fn forwards_on_all(path: &str) -> bool {
    let Some((version, rest)) = path.split_once("/conf/") else {
        return false;
    };
    rest.ends_with("/forwarding")
        && matches!(read(&format!("{version}/conf/all/forwarding")), Ok(1))
}

/// Returns the path of this sysctl for every interface, starting with the default for new
/// interfaces.
fn per_interface_paths(all: &str) -> Result<Vec<String>> {
    let Some((conf, name)) = all.split_once("/all/") else {
        return Ok(Vec::new());
    };
    let listed = fs::read_dir(Path::new("/proc/sys").join(conf))
        .map_err(cannot!("list /proc/sys/{conf}"))?;

    let mut paths = vec![format!("{conf}/default/{name}")];
    for entry in listed.flatten() {
        let device = entry.file_name().to_string_lossy().into_owned();
        if device != "all" && device != "default" {
            paths.push(format!("{conf}/{device}/{name}"));
        }
    }
    Ok(paths)
}

/// Sets sysctls that are removed with their interface and therefore need no restoring. Returns a
/// description of each change.
pub fn apply_without_saving(settings: &[Sysctl]) -> Result<Vec<String>> {
    let mut changed = Vec::new();
    for setting in settings {
        if let Some(own) = unmet(setting)? {
            write_checked(setting)?;
            changed.push(describe_change(setting, own));
        }
    }
    Ok(changed)
}

/// Describes the previous value of a sysctl.
fn describe_change(setting: &Sysctl, own: u32) -> String {
    format!("{} was {own}", dotted(&setting.path))
}

/// Converts a path to the notation of sysctl(8).
fn dotted(path: &str) -> String {
    path.replace('/', ".")
}

/// Returns the current value if the desired setting is not in effect.
fn unmet(setting: &Sysctl) -> Result<Option<u32>> {
    if setting.optional && !Path::new("/proc/sys").join(&setting.path).exists() {
        tracing::debug!("{} does not exist; skipping it", setting.path);
        return Ok(None);
    }

    let own = read(&setting.path)?;
    if setting.is_met(own, global_value(setting)?) {
        return Ok(None);
    }
    Ok(Some(own))
}

fn global_value(setting: &Sysctl) -> Result<Option<u32>> {
    setting.combined_with.as_deref().map(read).transpose()
}

fn write_checked(setting: &Sysctl) -> Result<()> {
    write(&setting.path, setting.value)?;
    if setting.is_met(read(&setting.path)?, global_value(setting)?) {
        return Ok(());
    }

    let overriding = dotted(setting.combined_with.as_deref().unwrap_or(&setting.path));
    Err(failed!(
        "{overriding} overrides {}, which must be {} ({}); change it with `sysctl -w`",
        dotted(&setting.path),
        setting.value,
        setting.reason
    ))
}

fn lro_path(device: &str) -> String {
    format!("ethtool/{device}/lro")
}

/// Returns the interface if this is the path of an LRO setting.
fn lro_device(path: &str) -> Option<&str> {
    path.strip_circumfix("ethtool/", "/lro")
}

/// Reads the current value of a sysctl.
pub fn read(path: &str) -> Result<u32> {
    if let Some(device) = lro_device(path) {
        return ethtool::lro(device)
            .map(u32::from)
            .map_err(cannot!("read the LRO setting of {device}"));
    }

    let full = Path::new("/proc/sys").join(path);
    let value = if is_addr_gen_mode(path) {
        without_realtime(|| read_file(&full))
    } else {
        read_file(&full)
    };
    value.map_err(cannot!("read {}", full.display()))
}

fn read_file(path: &Path) -> io::Result<u32> {
    read_value(&fs::File::open(path)?)
}

/// Returns whether this is the only one of our sysctls that needs the RTNL lock even for reading.
pub(super) fn is_addr_gen_mode(path: &str) -> bool {
    path.ends_with("/addr_gen_mode")
}

/// Reads the current value from an open sysctl file.
pub(super) fn read_value(file: &fs::File) -> io::Result<u32> {
    // The file size does not indicate the length, but the kernel returns the whole number in one
    // read.
    let mut bytes = [0; 32];
    let length = file.read_at(&mut bytes, 0)?;

    let text = String::from_utf8_lossy(&bytes[..length]);
    text.trim()
        .parse()
        .map_err(|_| io::Error::other(format!("expected a number, found `{}`", text.trim())))
}

pub(super) fn write(path: &str, value: u32) -> Result<()> {
    if let Some(device) = lro_device(path) {
        // A NIC may refuse LRO for reasons of its own, such as having joined a bridge. That must
        // not fail the cleanup.
        if let Err(error) = ethtool::set_lro(device, value != 0) {
            tracing::info!("cannot restore the LRO setting of {device}: {error}");
        }
        return Ok(());
    }

    let full = Path::new("/proc/sys").join(path);
    let outcome = without_realtime(|| fs::write(&full, value.to_string()));
    outcome.map_err(|error| match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            failed!(
                "cannot write {}: {error}; {WRITABLE_SYSCTLS}",
                full.display()
            )
        }
        _ => failed!("cannot write {value} to {}: {error}", full.display()),
    })
}
