//! Obtains onemac's rules and client ownership by running the `onemac` command, as any user would.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use super::lab::{self, INTERFACE};

/// The host whose rules are measured, and the list of live hosts. Each host owns a quarter of the
/// slices.
const HOST: &str = "a";
const ALIVE: &str = "a,b,c,d";

/// The size parameters of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterSize {
    /// Number of slices in the client hash space.
    pub slices: u32,
    /// IPv4 VIPs. The cluster MAC is derived from the first one.
    pub vips4: Vec<Ipv4Addr>,
    /// IPv6 VIPs.
    pub vips6: Vec<Ipv6Addr>,
}

/// A cluster configuration in a temporary directory that is removed on drop.
pub struct OnemacCli {
    binary: String,
    directory: PathBuf,
    file: String,
}

impl Drop for OnemacCli {
    fn drop(&mut self) {
        // No later step depends on the removal, so an error is ignored.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

impl OnemacCli {
    /// Writes a cluster configuration with the given parameters. Uses the binary named by
    /// `ONEMAC_BIN`, or else the one next to this executable.
    ///
    /// # Errors
    /// Returns an error if the binary is missing or the configuration cannot be written.
    pub fn new(shape: &ClusterSize) -> Result<OnemacCli> {
        let binary = onemac_test_env::binary()?;
        let name = format!(
            "onemac-bench-{}-{}-{}",
            std::process::id(),
            shape.slices,
            shape.vips4.len()
        );
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir(&directory)
            .with_context(|| format!("making {}", directory.display()))?;
        let file = directory.join("cluster.yaml").display().to_string();
        let product = OnemacCli {
            binary: binary.display().to_string(),
            directory,
            file,
        };
        // A fixed secret keeps the seed, the slice owners and the selected clients the same in
        // every run.
        write(&product.directory.join("secret.key"), &"5e".repeat(32))?;
        write(Path::new(&product.file), &config(shape))?;
        Ok(product)
    }

    /// Returns the nft ruleset that onemac would install on the host.
    ///
    /// # Errors
    /// Returns an error if `onemac plan` fails or prints unexpected output.
    pub fn rules(&self) -> Result<String> {
        let plan = self.run_json(&[
            "plan", &self.file, "--host", HOST, "--alive", ALIVE, "--json",
        ])?;
        let text = plan["nft"]
            .as_str()
            .context("`onemac plan --json` printed no `nft`")?;
        Ok(text.to_string())
    }

    /// Returns whether the client belongs to another host.
    ///
    /// # Errors
    /// Returns an error if `onemac owner` fails or prints unexpected output.
    pub fn rejects(&self, client: IpAddr) -> Result<bool> {
        let client = client.to_string();
        let said = self.run_json(&[
            "owner", &client, "--config", &self.file, "--alive", ALIVE, "--json",
        ])?;
        let owner = said["owner"]
            .as_str()
            .context("`onemac owner --json` printed no `owner`")?;
        Ok(owner != HOST)
    }

    fn run_json(&self, arguments: &[&str]) -> Result<Value> {
        let said = lab::run(&self.binary, arguments)?;
        serde_json::from_str(&said)
            .with_context(|| format!("JSON of `onemac {}`", arguments.join(" ")))
    }
}

fn config(shape: &ClusterSize) -> String {
    let vips4 = shape.vips4.iter().map(|vip| IpAddr::V4(*vip));
    let vips6 = shape.vips6.iter().map(|vip| IpAddr::V6(*vip));
    let vips: Vec<String> = vips4.chain(vips6).map(|vip| format!("\"{vip}\"")).collect();
    let mut text = format!(
        "cluster: bench\nsecret_file: secret.key\nvips: [{}]\nslices: {}\nhosts:\n",
        vips.join(", "),
        shape.slices
    );
    for (number, name) in ALIVE.split(',').enumerate() {
        text += &format!(
            "  - {{ name: {name}, gossip: \"192.0.2.{}:7946\", interface: {INTERFACE} }}\n",
            11 + number
        );
    }
    text
}

/// Writes a file that only its owner can read, because onemac rejects a secret that is readable by
/// others.
fn write(path: &Path, text: &str) -> Result<()> {
    use std::io::Write;
    let mut options = std::fs::OpenOptions::new();
    let opened = options.write(true).create_new(true).mode(0o600).open(path);
    opened
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("writing {}", path.display()))
}
