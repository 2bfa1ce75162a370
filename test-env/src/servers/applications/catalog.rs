//! How to run each application's server and clients.

use std::collections::BTreeMap;
use std::time::Duration;

/// A server and its clients. The commands are shell scripts that can use `$VIP` and the lab's
/// directory `$DIR`. A server can also use the name of its `$HOST`.
#[derive(Clone, Debug)]
pub struct Application {
    /// The server's Debian package.
    pub package: &'static str,
    /// The entries of `services` in the configuration.
    pub services: &'static str,
    pub(super) server: String,
    /// Whether the server starts before the VIP exists, as it would at boot.
    pub(super) starts_first: bool,
    /// A client that uses the server once.
    pub(super) request: String,
    /// How many of those run at a time.
    pub(super) concurrency: usize,
    /// A client that keeps a session open for at least ten seconds, and fails if it breaks.
    pub(super) session: Option<String>,
    /// The time that all sessions need to get established.
    pub(super) session_setup: Duration,
    /// The MTU of the clients' routes.
    pub(super) mtu: u16,
}

/// Returns all applications by name, including variants with common configuration mistakes.
#[must_use]
pub fn catalog() -> BTreeMap<&'static str, Application> {
    let ftp_apart = "{ name: ftp, ports: [20, 21] }";
    let fragmented = |services| Application {
        services,
        mtu: 576,
        session: None,
        concurrency: 10,
        ..openvpn()
    };
    BTreeMap::from([
        (
            "ftp-passive",
            ftp("{ name: ftp, ports: [20, 21], follows: default }", true),
        ),
        ("ftp-active", ftp(ftp_apart, false)),
        (
            "ftp-apart",
            Application {
                session: None,
                ..ftp(ftp_apart, true)
            },
        ),
        ("tftp", tftp()),
        ("nginx", nginx()),
        (
            "nginx-unnamed",
            Application {
                services: "{ name: mail, ports: [25] }",
                ..nginx()
            },
        ),
        ("openvpn", openvpn()),
        (
            "openvpn-moves",
            Application {
                services: "{ name: vpn, ports: [1194], protocols: [udp] }",
                ..openvpn()
            },
        ),
        (
            "openvpn-single-apart",
            fragmented("{ name: vpn, ports: [1194], protocols: [udp], mode: single }"),
        ),
        (
            "openvpn-single",
            fragmented(
                "{ name: vpn, ports: [1194], protocols: [udp], mode: single }, { name: default, \
                 follows: vpn }",
            ),
        ),
        ("memcached", memcached()),
        ("coturn", coturn()),
        ("iperf3", iperf3()),
        // With their default options, these servers do not reply from the VIP.
        ("openvpn-wildcard", openvpn().without(" --multihome")),
        ("memcached-wildcard", memcached().without(" -l $VIP")),
        ("coturn-wildcard", coturn().without(" -L $VIP")),
        ("iperf3-wildcard", iperf3().without(" -B $VIP")),
    ])
}

impl Application {
    fn new(package: &'static str, services: &'static str, server: &str, request: &str) -> Self {
        Self {
            package,
            services,
            server: server.into(),
            starts_first: false,
            request: request.into(),
            concurrency: 10,
            session: None,
            session_setup: Duration::from_secs(4),
            mtu: 1500,
        }
    }

    fn without(self, server_option: &str) -> Self {
        Self {
            server: self.server.replace(server_option, ""),
            ..self
        }
    }
}

fn ftp(services: &'static str, passive: bool) -> Application {
    let server = "printf '%s\\n' anonymous_enable=YES listen_ipv6=YES listen=NO background=NO \
                  connect_from_port_20=YES no_anon_password=YES anon_root=$DIR/files \
                  secure_chroot_dir=$DIR/empty > $DIR/$HOST.conf; exec vsftpd $DIR/$HOST.conf";
    let request = format!(
        "curl -sf {} -m 5 ftp://$VIP/file -o /dev/null",
        if passive { "" } else { "-P -" }
    );
    let session = format!(
        "lftp -c \"set net:max-retries 1; set net:timeout 5; set ftp:passive-mode {passive}; set \
         cache:enable no; open $VIP; cat file; shell sleep 10; cat file\" > /dev/null"
    );
    Application {
        session: Some(session),
        ..Application::new("vsftpd", services, server, &request)
    }
}

fn tftp() -> Application {
    Application::new(
        "tftpd-hpa",
        "{ name: tftp, ports: [69], protocols: [udp], follows: default }",
        // On the wildcard address, this server does not learn the destination of its first request.
        "exec in.tftpd -L -a $VIP:69 -s $DIR/files",
        // This client reports some errors only in its output.
        "errors=$(timeout 4 tftp -m octet $VIP -c get file /dev/null 2>&1) && [ -z \"$errors\" ]",
    )
}

fn nginx() -> Application {
    let server = "echo \"daemon off; pid $DIR/$HOST.pid; events {} http { access_log off; server \
                  { listen 80; root $DIR/files; } }\" > $DIR/$HOST.conf; exec nginx -e /dev/null \
                  -c $DIR/$HOST.conf";
    let request = "curl -sf -m 5 http://$VIP/file -o /dev/null";
    Application {
        session: Some("curl -sf -m 60 --limit-rate 2M http://$VIP/large -o /dev/null".into()),
        ..Application::new("nginx", "{ name: web, ports: [80] }", server, request)
    }
}

fn openvpn() -> Application {
    let tls = "--ca $DIR/ca.pem --cert $DIR/ca.pem --key $DIR/ca.key";
    let server = format!(
        "exec openvpn --dev tun --server 10.9.0.0 255.255.255.0 --proto udp --port 1194 \
         --multihome --dh none --duplicate-cn --keepalive 1 5 {tls}"
    );
    let client = |seconds: u8| {
        format!(
            "command -v openvpn || exit 127
            log=$(mktemp); trap 'rm $log' EXIT
            connected() {{ grep -q 'Initialization Sequence Completed' $log; }}
            openvpn --log $log --dev null --client --ifconfig-noexec --route-noexec --remote $VIP 1194 udp --nobind \
                --connect-retry 1 --connect-timeout 7 {tls} &
            for i in $(seq 40); do sleep 0.2; connected && break; done
            sleep {seconds}; kill $!
            connected && ! grep -q 'Inactivity timeout' $log"
        )
    };
    let services = "{ name: vpn, ports: [1194], protocols: [udp], track: sessions }";
    Application {
        concurrency: 3,
        session: Some(client(30)),
        session_setup: Duration::from_secs(8),
        ..Application::new("openvpn", services, &server, &client(0))
    }
}

fn memcached() -> Application {
    Application::new(
        "memcached",
        "{ name: cache, ports: [11211], protocols: [tcp, udp] }",
        "exec memcached -u nobody -l $VIP -U 11211",
        &udp_request(
            11211,
            r"bytes([0, 1, 0, 0, 0, 1, 0, 0]) + b'version\r\n'",
            "b'VERSION'",
        ),
    )
}

fn coturn() -> Application {
    let server = "sysctl -qw net.ipv4.ip_nonlocal_bind=1; exec turnserver -n -L $VIP -z --no-cli \
                  --pidfile $DIR/$HOST.pid --log-file stdout";
    // A STUN binding request, whose transaction ID must come back.
    let request = udp_request(
        3478,
        "bytes([0, 1, 0, 0, 33, 18, 164, 66]) + b'transaction1'",
        "b'transaction1'",
    );
    let services = "{ name: turn, ports: [3478], protocols: [udp, tcp], follows: default }";
    Application {
        starts_first: true,
        ..Application::new("coturn", services, server, &request)
    }
}

fn iperf3() -> Application {
    let services = "{ name: iperf, ports: [5201], protocols: [tcp, udp] }";
    let request = "timeout 9 iperf3 -c $VIP -u -b 1M -t 1 > /dev/null";
    Application {
        concurrency: 1,
        ..Application::new("iperf3", services, "exec iperf3 -s -B $VIP", request)
    }
}

/// Returns a client that sends `payload` and looks for `expected` in the reply. Both are Python
/// expressions.
fn udp_request(port: u16, payload: &str, expected: &str) -> String {
    format!(
        "python3 -S -c \"import socket; s = socket.socket(type=socket.SOCK_DGRAM); \
         s.settimeout(2); s.connect(('$VIP', {port})); s.send({payload}); assert {expected} in \
         s.recv(99)\""
    )
}
