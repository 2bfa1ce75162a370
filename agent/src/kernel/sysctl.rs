//! Kernel settings: read, compare, write, remember, restore.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use onemac_rules::sysctl::Sysctl;
use serde::{Deserialize, Serialize};

use super::lock::{Lock, common_file};
use crate::config::instance;
use crate::observe::warnings::Warnings;
use crate::storage::files;
use crate::storage::files::Origin;
use crate::util::error::Result;

/// Former values of the settings that outlive the agent. Kept in the run directory, so that `onemac clean` can restore them after
/// an agent was killed.
pub struct Changed {
    file: PathBuf,
    former: Vec<Former>,
}

/// Contents of the file.
#[derive(Serialize, Deserialize)]
struct Record {
    #[serde(flatten)]
    origin: Origin,
    former: Vec<Former>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Former {
    path: String,
    was: u32,
    now: u32,
    /// Whether the host already forwarded on all devices.
    #[serde(default)]
    forwarded: bool,
}

impl Changed {
    /// Loads the settings that an earlier run in this directory changed and did not restore. An unreadable file is moved aside:
    /// its contents are lost in any case.
    pub fn load(run_dir: &Path, warnings: &Warnings) -> Result<Self> {
        Self::of_file(run_dir.join("sysctls.json"), warnings)
    }

    fn of_file(file: PathBuf, warnings: &Warnings) -> Result<Self> {
        let former = match fs::read(&file).map(|text| serde_json::from_slice::<Record>(&text)) {
            Ok(Ok(record)) if record.origin.holds(&file)? => record.former,
            Ok(Err(error)) => put_aside(&file, &error, warnings).map(|()| Vec::new())?,
            _ => Vec::new(),
        };
        Ok(Changed { file, former })
    }

    /// Returns the paths of the settings to restore.
    pub fn paths(&self) -> Vec<String> {
        self.former.iter().map(|f| f.path.clone()).collect()
    }

    /// Sets the wanted values after noting the former ones; returns a description of each change.
    pub fn apply(&mut self, settings: &[Sysctl]) -> Result<Vec<String>> {
        let mut changed = Vec::new();
        for setting in settings {
            let Some(own) = unmet(setting)? else { continue };
            self.remember(&setting.path, own, setting.value)?;
            write_checked(setting)?;
            changed.push(was(setting, own));
        }
        Ok(changed)
    }

    /// Restores the settings with this name, except those in `wanted`, after the reason for them has gone.
    pub fn release(&mut self, name: &str, wanted: &[Sysctl]) -> Result<()> {
        let goes = |former: &mut Former| {
            former.path.rsplit('/').next() == Some(name)
                && !wanted.iter().any(|setting| setting.path == former.path)
        };
        let released: Vec<Former> = self.former.extract_if(.., goes).collect();
        for former in
            released.iter().filter(|former| read(&former.path).is_ok_and(|value| value == former.now))
        {
            write(&former.path, former.was)?;
        }
        if released.is_empty() { Ok(()) } else { self.save() }
    }

    /// Follows a rename of the device: the paths of its settings change too.
    pub fn rename(&mut self, from: &str, to: &str) -> Result<()> {
        let (from, to) = (format!("/conf/{from}/"), format!("/conf/{to}/"));
        let moved: Vec<&mut Former> = self.former.iter_mut().filter(|f| f.path.contains(&from)).collect();
        if moved.is_empty() || from == to {
            return Ok(());
        }
        moved.into_iter().for_each(|former| former.path = former.path.replace(&from, &to));
        self.save()
    }

    /// Where a setting for all devices overrides these, clears it and sets its value on each other device and on later ones
    /// instead, so that nothing changes for them.
    pub fn make_way(&mut self, settings: &[Sysctl]) -> Result<Vec<String>> {
        let mut changed = Vec::new();
        for setting in settings {
            let Some(all) = &setting.combined_with else { continue };
            let value = read(all)?;
            if setting.is_met(setting.value, Some(value)) {
                continue;
            }
            let dotted = |path: &str| path.replace('/', ".");
            tracing::info!(
                "{} is {value}, which would also apply to onemac's interface; setting it on each of the \
                 other interfaces instead",
                dotted(all)
            );
            for path in each_device(all)? {
                // A device may go at any moment, and its settings with it.
                let Ok(own) = read(&path) else { continue };
                if path != setting.path && own < value {
                    self.remember(&path, own, value)?;
                    write(&path, value).or_else(|e| read(&path).map_or(Ok(()), |_| Err(e)))?;
                }
            }
            self.remember(all, value, 0)?;
            write(all, 0)?;
            changed.push(format!("{} was {value}", dotted(all)));
        }
        Ok(changed)
    }

    fn remember(&mut self, path: &str, was: u32, now: u32) -> Result<()> {
        if self.former.iter().any(|f| f.path == path && f.now == now) {
            // Another program has reset the value. A full disk is no reason not to set it again.
            return Ok(());
        }
        let before = self.former.clone();
        // The value that an earlier run noted is the original one.
        match self.former.iter_mut().find(|f| f.path == path) {
            Some(former) => former.now = now,
            None => {
                let forwarded = forwards_on_all(path);
                self.former.push(Former { path: path.into(), was, now, forwarded });
            }
        }
        self.save().inspect_err(|_| self.former = before)
    }

    /// Restores the former values, except those that another program has changed since. Other instances rely on settings that
    /// they found made, so the values are left to the last one.
    pub fn restore(&mut self) -> Result<()> {
        // Two instances may end at the same moment. A lock that cannot be had is no reason to restore nothing.
        let _common = Lock::take_common();
        let mut left = Self::of_file(common_file("sysctls")?, &Warnings::default())?;
        if instance::has_others() {
            left.take_from(self);
            left.save()?;
        } else if instance::devices().is_empty() {
            self.take_from(&mut left);
            return self.write_former().and(left.write_former());
        }
        self.write_former()
    }

    /// Takes another list's former values. Two changes of one setting in a row become one.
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

    /// Writes the former values and removes their file.
    fn write_former(&mut self) -> Result<()> {
        let mut failure = Ok(());
        for former in std::mem::take(&mut self.former).into_iter().rev() {
            match read(&former.path) {
                // The kernel has then set the value for each device, and it is no longer the agent's.
                Ok(_) if !former.forwarded && forwards_on_all(&former.path) => {
                    tracing::info!(
                        "forwarding is now enabled on all interfaces, so {} is not restored",
                        former.path
                    );
                }
                Ok(value) if value == former.now => failure = failure.and(write(&former.path, former.was)),
                Ok(value) => {
                    tracing::info!(
                        "another program has set {} to {value}, so it is not restored",
                        former.path
                    );
                }
                // The device is gone, and its settings with it.
                Err(_) => {}
            }
        }
        failure?;
        match fs::remove_file(&self.file) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                Err(failed!("cannot remove {}: {e}", self.file.display()))
            }
            _ => Ok(()),
        }
    }

    fn save(&self) -> Result<()> {
        let record = Record { origin: Origin::here(), former: self.former.clone() };
        files::write(&self.file, &record).map_err(cannot!("write {}", self.file.display()))
    }
}

/// Moves a broken file aside and keeps it for the operator.
fn put_aside(file: &Path, error: &serde_json::Error, warnings: &Warnings) -> Result<()> {
    let aside = file.with_extension("json.broken");
    fs::rename(file, &aside).map_err(cannot!("rename the damaged file {}", file.display()))?;
    warnings.raise(
        "sysctls",
        format!(
            "cannot read the saved sysctl values in {} ({error}), so the sysctls that an earlier agent \
             changed cannot be restored",
            file.display()
        ),
        format!(
            "compare the sysctls in docs/reference/sysctls.md with {} and /etc/sysctl.d, then restart the \
             agent",
            aside.display()
        ),
    );
    Ok(())
}

/// Fails if this host drops what clients of such addresses send it to forward by this device. The agent leaves these settings to
/// the operator: it does not know where the host may forward to.
pub fn ensure_forwards(device: &str, vips: &[IpAddr]) -> Result<()> {
    for (is_v4, version, all) in
        [(true, "ipv4", "ipv4.ip_forward"), (false, "ipv6", "ipv6.conf.all.forwarding")]
    {
        let is_needed = vips.iter().any(|vip| vip.is_ipv4() == is_v4);
        if is_needed && read(&format!("net/{version}/conf/{device}/forwarding"))? == 0 {
            return Err(failed!(
                "`router: true` is set, but IP forwarding is disabled on this host; run `sysctl -w \
                 net.{all}=1` and add the setting to /etc/sysctl.d"
            ));
        }
    }
    Ok(())
}

/// Lets a network namespace without an operator forward everything.
pub fn forward_all() -> Result<()> {
    write("net/ipv4/ip_forward", 1).and(write("net/ipv6/conf/all/forwarding", 1))
}

/// Whether this path is the forwarding of one device while that of all devices is on.
fn forwards_on_all(path: &str) -> bool {
    let one = path.split_once("/conf/").filter(|(_, rest)| rest.ends_with("/forwarding"));
    one.is_some_and(|(version, _)| read(&format!("{version}/conf/all/forwarding")).is_ok_and(|all| all == 1))
}

/// Returns the same setting of every device, first that of future devices.
fn each_device(all: &str) -> Result<Vec<String>> {
    let Some((conf, name)) = all.split_once("/all/") else { return Ok(Vec::new()) };
    let listed = fs::read_dir(Path::new("/proc/sys").join(conf)).map_err(cannot!("list /proc/sys/{conf}"))?;
    let devices = listed.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
    let devices = devices.filter(|device| device != "all" && device != "default");
    Ok(["default".into()].into_iter().chain(devices).map(|d: String| format!("{conf}/{d}/{name}")).collect())
}

/// Sets wanted values that vanish with their device, so that there is nothing to restore; returns a description of each change.
pub fn apply_unremembered(settings: &[Sysctl]) -> Result<Vec<String>> {
    let mut changed = Vec::new();
    for setting in settings {
        if let Some(own) = unmet(setting)? {
            write_checked(setting)?;
            changed.push(was(setting, own));
        }
    }
    Ok(changed)
}

/// Describes the former value of a setting.
fn was(setting: &Sysctl, own: u32) -> String {
    format!("{} was {own}", setting.path.replace('/', "."))
}

/// Returns the present value if the kernel does not act as wanted.
fn unmet(setting: &Sysctl) -> Result<Option<u32>> {
    if setting.optional && !Path::new("/proc/sys").join(&setting.path).exists() {
        tracing::debug!("{} does not exist; skipping it", setting.path);
        return Ok(None);
    }
    let own = read(&setting.path)?;
    Ok((!setting.is_met(own, all(setting)?)).then_some(own))
}

fn all(setting: &Sysctl) -> Result<Option<u32>> {
    setting.combined_with.as_deref().map(read).transpose()
}

fn write_checked(setting: &Sysctl) -> Result<()> {
    write(&setting.path, setting.value)?;
    if setting.is_met(read(&setting.path)?, all(setting)?) {
        return Ok(());
    }
    let in_the_way = setting.combined_with.as_deref().unwrap_or(&setting.path).replace('/', ".");
    Err(failed!(
        "{in_the_way} overrides {}, which must be {} ({}); change it with `sysctl -w`",
        setting.path.replace('/', "."),
        setting.value,
        setting.reason
    ))
}

/// Reads the present value of a setting.
pub fn read(path: &str) -> Result<u32> {
    let full = Path::new("/proc/sys").join(path);
    fs::File::open(&full).and_then(|file| number(&file)).map_err(cannot!("read {}", full.display()))
}

/// Reads the present value of an open setting.
pub(super) fn number(file: &fs::File) -> io::Result<u32> {
    // The kernel gives the whole number in one read, and no file size tells its length.
    let mut bytes = [0; 32];
    let length = file.read_at(&mut bytes, 0)?;
    let text = String::from_utf8_lossy(&bytes[..length]);
    text.trim().parse().map_err(|_| io::Error::other(format!("expected a number, found `{}`", text.trim())))
}

fn write(path: &str, value: u32) -> Result<()> {
    let full = Path::new("/proc/sys").join(path);
    fs::write(&full, value.to_string()).map_err(cannot!("write {value} to {}", full.display()))
}
