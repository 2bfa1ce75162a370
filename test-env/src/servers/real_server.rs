//! Real servers for director mode, which are machines outside the cluster that run Debian's nginx.
//! They are either on the LAN, or behind the directors on the network that connects the hosts'
//! second interfaces.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::host::{Host, run_to_completion};
use crate::lab::Lab;
use crate::network::netns::Netns;
use crate::network::topology::{addr, plug_machine};
use crate::processes::bind_mounts::command_with_mounts;
use crate::processes::process::Process;
use crate::wait::poll_until;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The nginx configuration. It responds with the server's name, and at `/load` with the text set by
/// [`RealServer::set_load`]. Further directives can log requests in the format `check`.
const NGINX: &str = "user root;
worker_processes 1;
error_log stderr;
pid /run/nginx.pid;
events {}
http {
    access_log off;
    log_format check 'NAME $request_method $host $request_uri';
    keepalive_timeout 1h;
    keepalive_requests 1000000;
    server {
        listen 80;
        listen [::]:80;
        listen 8080;
        listen [::]:8080;
        location / { return 200 NAME; }
        location = /load { root /etc/nginx; }
        DIRECTIVES
    }
}
";

/// A real server, named `s1`, `s2` and so on, with one IPv4 and one IPv6 address on the LAN.
#[derive(Debug)]
pub struct RealServer {
    number: u8,
    placement: Placement,
    directives: String,
    netns: Netns,
    dir: PathBuf,
    web: Option<Process>,
}

/// The network that a real server is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Placement {
    /// The LAN, with the router as its gateway.
    Lan,
    /// The network of the hosts' second interfaces, with [`GATEWAY4`] and [`GATEWAY6`].
    BehindDirectors,
}

/// The IPv4 gateway for real servers behind the directors.
pub const GATEWAY4: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);
/// The IPv6 gateway for real servers behind the directors.
pub const GATEWAY6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0x77, 0, 0, 0, 0, 0xfe);

impl RealServer {
    /// Connects the machine to the LAN and starts its web server on ports 80 and 8080.
    ///
    /// # Errors
    /// Returns an error if any step of the setup fails.
    pub fn start(lab: &Lab, number: u8) -> Result<Self> {
        Self::start_with(lab, number, Placement::Lan, "")
    }

    /// Like [`Self::start`], but places the server behind the directors, where it is only reachable
    /// through their second interfaces.
    ///
    /// # Errors
    /// Returns an error if any step of the setup fails.
    pub fn start_behind_directors(lab: &Lab, number: u8) -> Result<Self> {
        Self::start_with(lab, number, Placement::BehindDirectors, "")
    }

    /// Like [`Self::start`], but on either network, and with further directives in nginx's `server`
    /// block.
    ///
    /// # Errors
    /// Returns an error if any step of the setup fails.
    pub fn start_with(
        lab: &Lab,
        number: u8,
        placement: Placement,
        directives: &str,
    ) -> Result<Self> {
        let name = format!("s{number}");
        let netns = Netns::create(&format!("{}{name}", lab.prefix()))?;
        let mut server = Self {
            number,
            placement,
            directives: directives.to_owned(),
            netns,
            dir: lab.dir().join(name),
            web: None,
        };
        plug_machine(
            lab.switch().netns(),
            &server.netns,
            &server.name(),
            &server.mac(),
        )?;
        if server.is_behind() {
            lab.switch()
                .netns()
                .ip(&format!("link set {} master br1", server.name()))?;
        }
        let (v4, v6) = (server.v4(), server.v6());
        let (router4, router6) = if server.is_behind() {
            (GATEWAY4, GATEWAY6)
        } else {
            (addr::ROUTER4, addr::ROUTER6)
        };
        server.netns.ip(&format!(
            "addr add {v4}/24 dev eth0\naddr add {v6}/64 dev eth0 nodad\nroute add default via {router4}\n\
             route add default via {router6}"
        ))?;
        server.start_web()?;
        Ok(server)
    }

    fn is_behind(&self) -> bool {
        self.placement == Placement::BehindDirectors
    }

    /// Assigns the VIPs to the server without advertising them, as the `direct` and `tunnel`
    /// methods require.
    ///
    /// # Errors
    /// Returns an error if the kernel rejects the configuration.
    pub fn assign_vips(&self) -> Result<()> {
        self.netns.sysctl(&[
            ("net.ipv4.conf.all.arp_ignore", "1"),
            ("net.ipv4.conf.all.arp_announce", "2"),
        ])?;
        let (v4, v6) = (addr::VIP4, addr::VIP6);
        self.netns
            .ip(&format!(
                "addr add {v4}/32 dev lo\naddr add {v6}/128 dev lo nodad"
            ))
            .map(drop)
    }

    /// Sets up the server as an operator would, by running `onemac realserver apply` with the given
    /// host's configuration.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn prepare(&self, host: &Host, service: &str) -> Result<()> {
        let run_dir = self.dir.join("run");
        let mut command = self
            .netns
            .command(&host.binary_path()?.display().to_string());
        command
            .args(["realserver", "apply"])
            .arg(host.config_path());
        command
            .args(["--service", service, "--run-dir"])
            .arg(run_dir);
        let ended = run_to_completion(&mut command)?;
        ensure!(
            ended.code == 0,
            "onemac realserver on {}: {}",
            self.name(),
            ended.stderr
        );
        Ok(())
    }

    /// Returns the server's name, which is also what its web server responds with.
    #[must_use]
    pub fn name(&self) -> String {
        format!("s{}", self.number)
    }

    /// Returns the server's network namespace.
    #[must_use]
    pub fn netns(&self) -> &Netns {
        &self.netns
    }

    /// Returns the MAC address of the server's interface.
    #[must_use]
    pub fn mac(&self) -> String {
        format!("02:00:00:00:02:{:02x}", self.number)
    }

    /// Returns the server's IPv4 address.
    #[must_use]
    pub fn v4(&self) -> IpAddr {
        let last = 150 + self.number;
        if self.is_behind() {
            Ipv4Addr::new(10, 77, 0, last).into()
        } else {
            Ipv4Addr::new(192, 0, 2, last).into()
        }
    }

    /// Returns the server's IPv6 address.
    #[must_use]
    pub fn v6(&self) -> IpAddr {
        let [a, b, c, d, ..] = if self.is_behind() {
            GATEWAY6
        } else {
            addr::VIP6
        }
        .segments();
        Ipv6Addr::new(a, b, c, d, 0, 0, 2, self.number.into()).into()
    }

    /// Starts the web server and waits until it is listening.
    ///
    /// # Errors
    /// Returns an error if the web server fails to start.
    pub fn start_web(&mut self) -> Result<()> {
        let script = "nginx -c /etc/nginx/lab.conf -g 'daemon off;'";
        let command = command_with_mounts(
            &self.netns,
            &self.dir,
            &["/etc/nginx", "/var/lib/nginx", "/var/log/nginx"],
            script,
        )?;
        fs::write(
            self.dir.join("etc/nginx/lab.conf"),
            NGINX
                .replace("NAME", &self.name())
                .replace("DIRECTIVES", &self.directives),
        )?;
        let mut process = Process::start(command, "nginx", &self.dir.join("log"), false)?;
        let listening = poll_until(TIMEOUT, || {
            let sockets = self
                .netns
                .run("ss", &["-Hlnt", "( sport = 80 or sport = 8080 )"])?;
            Ok(!process.is_running() || sockets.lines().count() >= 4)
        });
        ensure!(
            listening.is_ok() && process.is_running(),
            "the web server of {} does not listen; its log ends:\n{}",
            self.name(),
            process.log_tail(20)
        );
        self.web = Some(process);
        Ok(())
    }

    /// Sets the text that the web server reports as its load.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn set_load(&self, load: &str) -> Result<()> {
        Ok(fs::write(self.dir.join("etc/nginx/load"), load)?)
    }

    /// Suspends or resumes the web server's processes. While they are suspended, the kernel still
    /// accepts connections, but they get no response.
    ///
    /// # Errors
    /// Returns an error if the web server is not running.
    pub fn set_web_suspended(&self, hangs: bool) -> Result<()> {
        let signal = if hangs {
            Signal::SIGSTOP
        } else {
            Signal::SIGCONT
        };
        self.web
            .as_ref()
            .context("no web server runs")?
            .signal_all(signal)
    }

    /// Kills the web server, leaving the machine up.
    ///
    /// # Errors
    /// Returns an error if the web server does not exit.
    pub fn stop_web(&mut self) -> Result<()> {
        if let Some(mut process) = self.web.take() {
            process.signal(Signal::SIGKILL)?;
            process.wait_exit(TIMEOUT)?;
        }
        Ok(())
    }
}
