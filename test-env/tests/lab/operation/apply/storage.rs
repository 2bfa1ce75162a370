//! Tests how `onemac apply`, `onemac reload` and `onemac keygen` store files: power cuts, stalled
//! disks and permissions.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    CommandOutput, Host, Lab, PATIENCE, Plan, binary, known_phrase, owned_slices,
};
use serde_json::{Value, json};

/// An XFS file system on a loop device. Unlike ext4, XFS does not flush a file when it is renamed.
struct Disk(PathBuf);

impl Disk {
    /// Moves a host's config file, its backup and its secret to a new disk, and leaves symlinks in
    /// their place.
    fn for_host(host: &Host) -> Result<Self> {
        let disk = Disk(host.dir().join("disk"));
        fs::create_dir(&disk.0)?;
        File::create(disk.0.with_extension("img"))?.set_len(320 << 20)?;
        disk.run("mkfs.xfs -q $0.img")?;
        disk.run("mount -o loop $0.img $0").context(
            "this test needs a loop device (CONFIG_BLK_DEV_LOOP, /dev/loop*) and XFS \
             (CONFIG_XFS_FS)",
        )?;
        fs::write(host.dir().join("cluster.yaml.former"), "")?;
        for name in ["cluster.yaml", "cluster.yaml.former", "secret.key"] {
            fs::copy(host.dir().join(name), disk.0.join(name))?;
            fs::remove_file(host.dir().join(name))?;
            symlink(disk.0.join(name), host.dir().join(name))?;
        }
        disk.run("sync --file-system $0").map(|()| disk)
    }

    /// Discards everything that has not been written to the device, and mounts it again.
    fn cut_power(&self) -> Result<()> {
        // A copy is mounted, because other mount namespaces may keep the old file system alive.
        self.run("xfs_io -x -c shutdown $0 && umount $0 && cp --sparse=always $0.img $0.copy")?;
        self.run("mv $0.copy $0.img && mount -o loop,nouuid $0.img $0")
    }

    fn run(&self, script: &str) -> Result<()> {
        let output = Command::new("sh")
            .args(["-c", script])
            .arg(&self.0)
            .output()?;
        ensure!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.run("mountpoint -q $0 && { fsfreeze --unfreeze $0; umount --lazy $0; }");
    }
}

fn build() -> Result<Lab> {
    Lab::build(&Plan::hosts(2))
}

fn start(lab: &Lab) -> Result<()> {
    lab.start_agents()?;
    lab.wait_settled().map(drop)
}

pub(super) fn with_weight(lab: &Lab, weight: u32) -> String {
    let mut config = lab.config().clone();
    config.hosts[1].weight = weight;
    config.to_string()
}

fn apply(lab: &Lab, text: &str) -> Result<CommandOutput> {
    let file = lab.dir().join("new.yaml");
    fs::write(&file, text)?;
    lab.host(1).onemac(&["apply", &file.display().to_string()])
}

/// Queues a command in the agent, and returns the connection on which it will reply.
pub(super) fn send_command(host: &Host, command: &Value) -> Result<UnixStream> {
    let body = json!({ "order": command }).to_string();
    let mut stream = UnixStream::connect(host.run_dir().join("control.sock"))?;
    stream.set_read_timeout(Some(Duration::from_mins(1)))?;
    let headers = format!(
        "host: localhost\r\ncontent-type: application/json\r\ncontent-length: {}",
        body.len()
    );
    stream.write_all(format!("POST /order HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;
    // A round trip through the event loop keeps the next command from overtaking this one.
    host.status()?;
    Ok(stream)
}

pub(super) fn ensure_confirmed(stream: UnixStream) -> Result<()> {
    let response = io::read_to_string(stream)?;
    ensure!(response.starts_with("HTTP/1.0 200"), "{response}");
    Ok(())
}

fn read(path: impl AsRef<Path>) -> Result<String> {
    Ok(fs::read_to_string(path)?)
}

#[test]
#[ignore = "needs root"]
fn confirmed_changes_survive_a_power_cut() -> Result<()> {
    let lab = build()?;
    let disks = [Disk::for_host(lab.host(1))?, Disk::for_host(lab.host(2))?];
    start(&lab)?;
    let cut_power = || {
        lab.hosts().iter().for_each(Host::kill_agent);
        disks.iter().try_for_each(Disk::cut_power)
    };

    // As in the guides, the operator edits the file on h1, and nothing syncs it there.
    let (old, new) = (read(lab.host(2).config_path())?, with_weight(&lab, 3));
    fs::write(disks[0].0.join("draft"), &new)?;
    fs::rename(disks[0].0.join("draft"), disks[0].0.join("cluster.yaml"))?;
    let applied = lab
        .host(1)
        .onemac(&["apply", &lab.host(1).config_path().display().to_string()])?;
    ensure!(applied.code == 0, "{applied:?}");
    cut_power()?;
    for host in lab.hosts() {
        ensure!(
            read(host.config_path())? == new,
            "{} has lost the new file",
            host.name()
        );
    }
    ensure!(read(disks[1].0.join("cluster.yaml.former"))? == old);
    start(&lab)?;

    let secrets = disks.each_ref().map(|disk| disk.0.join("secret.key"));
    ensure!(
        Command::new(binary()?)
            .args(["keygen", "--add"])
            .arg(&secrets[0])
            .output()?
            .status
            .success()
    );
    let rotated = read(&secrets[0])?;
    fs::copy(&secrets[0], secrets[1].with_extension("new"))?;
    fs::rename(secrets[1].with_extension("new"), &secrets[1])?;
    ensure!(lab.host(2).onemac(&["reload"])?.code == 0);
    cut_power()?;
    ensure!(
        read(&secrets[0])? == rotated && read(&secrets[1])? == rotated,
        "a host has lost the new secret"
    );
    start(&lab)
}

#[test]
#[ignore = "needs root"]
fn stalled_disk_keeps_the_lease_and_leaves_the_outcome_unknown() -> Result<()> {
    let lab = build()?;
    let (host, disk) = (lab.host(2), Disk::for_host(lab.host(2))?);
    start(&lab)?;
    let (old, before) = (read(host.config_path())?, host.status()?);
    disk.run("fsfreeze --freeze $0")?;
    let applied = apply(&lab, &with_weight(&lab, 3))?;
    ensure!(
        applied.code == 1
            && applied
                .stderr
                .contains("The outcome is unknown: h2 may have"),
        "{applied:?}"
    );
    let after = host.status()?;
    ensure!(
        after["incarnation"] == before["incarnation"] && owned_slices(&after)? > 0,
        "{after}"
    );

    // The write completes, and then the rollback that was queued behind it. A reload waits for
    // both.
    disk.run("fsfreeze --unfreeze $0")?;
    lab.wait_until("a reload", PATIENCE, || {
        Ok(host.onemac(&["reload"])?.code == 0)
    })?;
    ensure!(
        read(disk.0.join("cluster.yaml.former"))? == old,
        "the write has not happened"
    );
    ensure!(read(host.config_path())? == old && host.status()?["staged"].is_null());
    Ok(())
}

/// The command's retries queue up behind the first write, and must not replace the state that the
/// rollback restores.
#[test]
#[ignore = "needs root"]
fn apply_is_rolled_back_after_the_local_disk_stalls() -> Result<()> {
    let lab = build()?;
    let (host, disk) = (lab.host(1), Disk::for_host(lab.host(1))?);
    start(&lab)?;
    let old = read(host.config_path())?;
    disk.run("fsfreeze --freeze $0")?;
    // These are the requests of an `onemac apply` whose three attempts on h1 time out. The test
    // sends them itself, because the disk must recover after h1's rollback is queued and before
    // h2's.
    let new = with_weight(&lab, 3);
    let store = json!({ "apply": { "definition": new, "force": false } });
    let roll_back = json!({ "takeback": { "definition": new } });
    ensure_confirmed(send_command(lab.host(2), &store)?)?;
    let _attempts = [
        send_command(host, &store)?,
        send_command(host, &store)?,
        send_command(host, &store)?,
    ];
    let rollback = send_command(host, &roll_back)?;
    disk.run("fsfreeze --unfreeze $0")?;
    ensure_confirmed(rollback)?;
    ensure_confirmed(send_command(lab.host(2), &roll_back)?)?;
    ensure!(
        read(disk.0.join("cluster.yaml.former"))? == old,
        "the write has not happened"
    );
    for host in lab.hosts() {
        ensure!(
            read(host.config_path())? == old,
            "{} has kept the new file",
            host.name()
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn apply_keeps_permissions_and_drafts() -> Result<()> {
    let lab = build()?;
    let (host, file) = (lab.host(2), lab.host(2).config_path());
    chown(&file, Some(4241), Some(4242))?;
    fs::set_permissions(&file, Permissions::from_mode(0o640))?;
    let drafts = ["new", "yaml.new"].map(|extension| file.with_extension(extension));
    drafts
        .iter()
        .try_for_each(|draft| fs::write(draft, "draft"))?;
    start(&lab)?;
    let applied = apply(&lab, &with_weight(&lab, 3))?;
    ensure!(applied.code == 0, "{applied:?}");
    let lost_owner = known_phrase("run `chown ");
    for output in [&applied.stdout, &applied.stderr] {
        ensure!(!output.contains(lost_owner), "{applied:?}");
    }
    let access = |path: &Path| fs::metadata(path).map(|it| (it.uid(), it.gid(), it.mode() & 0o777));
    for path in [&file, &file.with_extension("yaml.former")] {
        ensure!(
            access(path)? == (4241, 4242, 0o640),
            "{}: {:?}",
            path.display(),
            access(path)
        );
    }
    for name in ["definition.json", "applied.json"] {
        ensure!(
            access(&host.run_dir().join(name))?.2 == 0o600,
            "{name} is not private"
        );
    }
    ensure!(read(&drafts[0])? == "draft" && read(&drafts[1])? == "draft");

    // The systemd unit takes this capability away.
    let secret = host.dir().join("secret.key");
    chown(&secret, None, Some(4242))?;
    let mut keygen = Command::new("setpriv");
    keygen
        .arg("--bounding-set=-chown")
        .arg(binary()?)
        .args(["keygen", "--add"])
        .arg(&secret);
    let output = keygen.output()?;
    ensure!(
        output.status.success() && String::from_utf8(output.stderr)?.contains("run `chown 0:4242 ")
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rollback_never_restores_an_older_backup() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let (active, copied) = (with_weight(&lab, 2), with_weight(&lab, 3));
    ensure!(apply(&lab, &active)?.code == 0);
    // h1 is the last to get the file, and now refuses everything.
    fs::remove_file(lab.host(1).dir().join("secret.key"))?;
    // h2 already has the file: first because it is active, and then because the operator has copied
    // it there.
    for text in [&active, &copied] {
        fs::write(lab.host(2).config_path(), text)?;
        let refused = apply(&lab, text)?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("not applied on any host"),
            "{refused:?}"
        );
        ensure!(
            read(lab.host(2).config_path())? == *text && read(lab.host(1).config_path())? == active
        );
        ensure!(lab.host(2).status()?["staged"].is_null());
    }
    Ok(())
}
