//! The setups that are compared: nginx on each host, and what spreads the clients over them.

use std::fs;
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::unistd::{Pid, gettid};
use onemac_test_env::measure::watch::CpuUsage;
use onemac_test_env::{Host, Lab, Plan, Process, addr, owned_slices, poll_until};

use super::cables;
use super::clients::{DOWNLOAD, PAGE, Workload};

const START_TIMEOUT: Duration = Duration::from_mins(1);

/// The services of the quick start. Rare heartbeats add no noise to a turn.
const CONFIG: &str = "\
timing: { heartbeat: 500ms, lease: 5s }
services:
  - { name: default, follows: web }
  - { name: web, ports: [80, 443], protocols: [tcp], check: { type: http, port: 80 } }
";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Setup {
    /// Clients use the servers' own addresses, and the hosts have no rules.
    Plain,
    /// The same again, which shows the noise.
    Control,
    Onemac,
    Xdp,
    /// A further host runs HAProxy with one thread, in TCP mode, without splicing.
    Haproxy,
}

impl Setup {
    /// The first is the reference for the others.
    pub const ALL: [Self; 5] = [
        Self::Plain,
        Self::Control,
        Self::Onemac,
        Self::Xdp,
        Self::Haproxy,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain servers",
            Self::Control => "plain servers again",
            Self::Onemac => "onemac",
            Self::Xdp => "onemac with XDP",
            Self::Haproxy => "HAProxy in front",
        }
    }

    fn plan(self, web_servers: u8) -> Plan {
        let mut plan = Plan::hosts(web_servers + u8::from(self == Self::Haproxy));
        plan.config.vips = vec![addr::VIP4.into()];
        plan.config.more = CONFIG.into();
        if self == Self::Xdp {
            plan.config.more += "xdp: native\n";
        }
        plan
    }
}

pub struct Site {
    pub setup: Setup,
    /// The addresses to which clients connect.
    pub addresses: Vec<IpAddr>,
    /// The servers, and the kernel threads that receive for them.
    measured: Vec<Pid>,
    /// The IDs of the hosts' XDP programs. A tap device runs them in the thread that writes a
    /// frame, which is not measured.
    xdp_programs: Vec<u64>,
    _servers: Vec<Process>,
    lab: Lab,
}

impl Site {
    pub fn start(setup: Setup, web_servers: u8) -> Result<Self> {
        let lab = Lab::build(&setup.plan(web_servers))?;
        let mut measured = cables::rewire(&lab)?;

        let (web_hosts, proxies) = lab.hosts().split_at(web_servers.into());
        let mut servers = web_hosts
            .iter()
            .map(start_nginx)
            .collect::<Result<Vec<_>>>()?;
        let addresses = match setup {
            Setup::Plain | Setup::Control => {
                web_hosts.iter().map(|host| host.v4().into()).collect()
            }
            Setup::Onemac | Setup::Xdp => {
                start_cluster(&lab)?;
                vec![addr::VIP4.into()]
            }
            Setup::Haproxy => {
                servers.push(start_haproxy(&proxies[0], web_hosts)?);
                vec![proxies[0].v4().into()]
            }
        };

        measured.extend(servers.iter().map(Process::pid));
        for &thread in &measured {
            cables::share_cpu(thread)?;
        }

        let xdp_programs = match setup {
            Setup::Xdp => web_hosts.iter().map(xdp_program).collect::<Result<_>>()?,
            _ => Vec::new(),
        };

        Ok(Self {
            setup,
            addresses,
            measured,
            xdp_programs,
            _servers: servers,
            lab,
        })
    }

    /// Lets the router split the replies into frames of the usual size, or pass them on as the
    /// servers' TSO has built them. That decides how many acknowledgements the clients send.
    pub fn prepare(&self, workload: Workload) -> Result<()> {
        let segments = if workload.merges_segments() { 65535 } else { 1 };
        let command = format!("link set eth1 gso_max_segs {segments}");
        self.lab.router().ip(&command).map(drop)
    }

    /// Runs `work` in the clients' namespace.
    pub fn as_client<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        self.lab.clients().within(|| {
            cables::share_cpu(gettid())?;
            work()
        })
    }

    /// Returns the CPU time that all hosts have spent on packets and requests so far.
    pub fn cpu_time(&self) -> Result<Duration> {
        let mut total = Duration::ZERO;
        for &thread in &self.measured {
            total += CpuUsage::for_process(thread)?.ran;
        }
        for &program in &self.xdp_programs {
            total += bpf_run_time(program)?;
        }
        Ok(total)
    }

    /// Returns how many packets the router has passed from the clients to the hosts so far.
    pub fn client_packets(&self) -> Result<u64> {
        self.lab.router().interface_counter("eth0", "tx_packets")
    }
}

fn xdp_program(host: &Host) -> Result<u64> {
    let id = host.netns().xdp_program("eth0")?;
    id.with_context(|| format!("{} has no XDP program", host.name()))
}

/// The kernel counts this time only while its BPF statistics are enabled.
fn bpf_run_time(id: u64) -> Result<Duration> {
    // Other software's programs can vanish during the listing.
    let mut programs = aya::programs::loaded_programs().flatten();
    let program = programs.find(|program| u64::from(program.id()) == id);
    Ok(program.context("an XDP program has gone")?.run_time())
}

fn start_cluster(lab: &Lab) -> Result<()> {
    lab.start_agents()?;
    for host in lab.hosts() {
        lab.wait_until("every host serves without a warning", START_TIMEOUT, || {
            let status = host.status()?;
            Ok(owned_slices(&status)? > 0 && status["warnings"].get(0).is_none())
        })?;
    }
    lab.wait_settled().map(drop)
}

fn start_nginx(host: &Host) -> Result<Process> {
    for resource in [PAGE, DOWNLOAD] {
        fs::write(host.dir().join(resource.name), vec![b'x'; resource.size])?;
    }
    create_certificate(host)?;

    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr;
         events {{ worker_connections 512; }}
         http {{
             sendfile on; tcp_nopush on; access_log access.log;
             keepalive_timeout 1h; keepalive_requests 1000000;
             ssl_protocols TLSv1.3; ssl_certificate cert.pem; ssl_certificate_key key.pem;
             server {{ listen 80; listen 443 ssl; root .; add_header X-Host {}; }}
         }}",
        host.name()
    );
    fs::write(host.dir().join("nginx.conf"), config)?;

    let mut command = host.netns().command("nginx");
    command
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(host.dir());
    start_server(host, command, "nginx")
}

fn create_certificate(host: &Host) -> Result<()> {
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=lab \
                     -keyout key.pem -out cert.pem";
    let output = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(host.dir())
        .output()
        .context("running openssl")?;

    ensure!(
        output.status.success(),
        "openssl: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

fn start_haproxy(host: &Host, web_hosts: &[Host]) -> Result<Process> {
    let mut config = String::from(
        "global
           nbthread 1
           maxconn 1000
         listen web
           mode tcp
           bind :80,:443
           balance source
           timeout connect 5s
           timeout client 1h
           timeout server 1h\n",
    );
    // Without a port, HAProxy connects to the one that the client has used.
    for server in web_hosts {
        config += &format!("server {} {}\n", server.name(), server.v4());
    }
    let file = host.dir().join("haproxy.cfg");
    fs::write(&file, config)?;

    let mut command = host.netns().command("haproxy");
    command.args(["-db", "-f"]).arg(file);
    start_server(host, command, "HAProxy")
}

fn start_server(host: &Host, command: Command, name: &str) -> Result<Process> {
    let server = Process::start(command, name, &host.dir().join("server.log"), false)?;

    poll_until(START_TIMEOUT, || {
        let listeners = host.netns().run("ss", &["-Hlnt", "sport = 80"])?;
        ensure!(
            !listeners.is_empty(),
            "{name} does not listen:\n{}",
            server.log_tail(10)
        );
        Ok(true)
    })?;
    Ok(server)
}
