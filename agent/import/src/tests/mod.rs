use onemac_config::{
    AllFailed, Backends, BytePattern, Check, CheckKind, ClusterConfig, Mode, Protocol, Quorum,
    ServerAddress, Service,
};

use crate::{ConfigFile, Imported, Options, ipvsadm, keepalived, keepalived_cluster};

mod addresses;
mod checks;
mod delays;
mod failover;
mod hosts;
mod limits;
mod link;
mod networks;
mod nodes;
mod notes;
mod notify;
mod routes;
mod scripts;
mod tolerance;
mod vrrp;

fn faults(read: fn(&str) -> Result<Imported, crate::ImportErrors>, text: &str) -> String {
    read(text)
        .map(|imported| imported.yaml)
        .unwrap_err()
        .at("f")
}

/// Parses an imported config after filling in the addresses that are unknown.
fn parse(yaml: &str) -> ClusterConfig {
    let fill =
        |(index, line): (usize, &str)| match line.split_once(onemac_config::GOSSIP_PLACEHOLDER) {
            Some((head, rest)) => format!(
                "{head}203.0.113.{index}:{}\n",
                rest.split_once(':').unwrap().1
            ),
            None => format!("{line}\n"),
        };
    let filled: String = yaml
        .lines()
        .filter(|line| !line.starts_with('#'))
        .enumerate()
        .map(fill)
        .collect();
    onemac_config::parse("a", &filled).unwrap_or_else(|problems| panic!("{problems}\n{yaml}"))
}

/// Imports the text and returns the config, along with the notes about unconverted settings.
fn read(
    read: fn(&str) -> Result<Imported, crate::ImportErrors>,
    text: &str,
) -> (ClusterConfig, String) {
    let Imported { yaml, lost, .. } =
        read(text).unwrap_or_else(|faults| panic!("{}\n{text}", faults.at("f")));
    let config = parse(&yaml);
    (
        config,
        lost.iter()
            .map(|note| note.at("f"))
            .collect::<Vec<_>>()
            .join("\n"),
    )
}

/// Returns the notes of a file that must behave the same under both programs.
fn review_notes(text: &str) -> String {
    let imported = keepalived(text).unwrap();
    assert_eq!(imported.lost, [], "{text}");
    imported
        .to_review
        .iter()
        .map(|note| note.at("f"))
        .collect::<Vec<_>>()
        .join("\n")
}

fn backends(service: &Service) -> &Backends {
    service.backends.as_ref().unwrap()
}

/// A virtual server with these `settings`, and with `real` in the block of its only real server.
fn virtual_server(settings: &str, real: &str) -> String {
    format!(
        "virtual_server 192.0.2.1 80 {{\nprotocol TCP\nlb_kind DR\n{settings}\nreal_server 10.0.0.1 80 {{\n{real}\n}}\n}}\n"
    )
}

/// Imports a real server whose block contains `real`, and returns its check along with the notes
/// about unconverted settings.
fn check(settings: &str, real: &str) -> (Check, String) {
    let (config, lost) = read(keepalived, &virtual_server(settings, real));
    (backends(&config.services[0]).check.clone().unwrap(), lost)
}

#[test]
fn reports_and_skips_invalid_ipvsadm_lines() {
    let wrong = "-A -t 192.0.2.1:80 -s fastest\n\
                -a -t 192.0.2.9:80 -r 10.0.0.1 -m\n\
                -A -t www.example.org:80\n\
                -A -t 192.0.2.1:0 -s rr\n\
                -A -t 192.0.2.1:81 -q 7\n\
                -A -t 192.0.2.1:no-such-port\n\
                hello\n\
                -A -a -t 192.0.2.1:82\n\
                -A -t \"192.0.2.1:83\n\
                -A --sctp-service 192.0.2.1:84 -s rr\n\
                -A -t\n\
                --set 900 120\n\
                --start-daemon master --syncid 300\n\
                -a -t 192.0.2.1:99 -r 10.0.0.1 -i --tun-type gue\n";
    // The real servers of a skipped virtual service are skipped too.
    let right = "-a -t 192.0.2.1:80 -r 10.0.0.1 -m\n-a --sctp-service 192.0.2.1:84 -r 10.0.0.1 -m\n\
                 -A -t 192.0.2.1:90 -s rr\n-a -t 192.0.2.1:90 -r 10.0.0.1 -g\n";
    let (config, notes) = read(ipvsadm, &format!("{wrong}{right}"));
    assert_eq!(config.services.len(), 1);
    assert_eq!(notes.lines().count(), 14, "{notes}");
    for (line, part) in [
        (1, "`fastest` is not a scheduler; expected one of rr,"),
        (2, "has not been added"),
        (3, "`www.example.org` is not an IP address"),
        (4, "must be persistent"),
        (5, "no option `-q`"),
        (6, "`no-such-port` is not a known port"),
        (7, "other than ipvsadm"),
        (8, "two commands"),
        (9, "quotation mark"),
        (10, "SCTP"),
        (11, "value of `-t` is missing"),
        (12, "three numbers"),
        (13, "`300`"),
        (14, "needs a port"),
    ] {
        let found = notes.lines().nth(line - 1).unwrap();
        assert!(
            found.starts_with(&format!("f:{line}: ")) && found.contains(part),
            "{found}"
        );
    }
}

#[test]
fn rejects_unusable_input_with_one_error() {
    let shown =
        "IP Virtual Server version 1.2.1 (size=4096)\nProt LocalAddress:Port Scheduler Flags\n";
    let script = "#!/bin/sh\nVIP=192.0.2.1\n/sbin/ipvsadm -C\n/sbin/ipvsadm -A -t $VIP:80 -s rr\n";
    for (text, part) in [
        (
            shown,
            "f:1: this is the output of `ipvsadm -L`. Import the output of `ipvsadm-save -n`",
        ),
        (
            script,
            "f:4: the script uses variables. Run it, and then import the output of `ipvsadm-save \
             -n`",
        ),
        ("# empty rules file for ipvsadm\n", "no virtual service"),
    ] {
        let notes = faults(ipvsadm, text);
        assert!(
            notes.lines().count() == 1 && notes.contains(part),
            "{notes}"
        );
    }
    assert!(faults(keepalived, "global_defs {\n}\n").contains("no virtual_server or"));
}

#[test]
fn parses_shell_startup_script() {
    let text = "#!/bin/sh\nifconfig eth0:0 192.0.2.1 up\nsudo /sbin/ipvsadm -C && ipvsadm -A -t 192.0.2.1:80 -p \\\n  -s rr\n\
                ipvsadm -a -t 192.0.2.1:80 -r 10.0.0.1 -g >/dev/null 2>&1; ipvsadm -Ln --timeout\necho done # ipvsadm\n";
    let (config, notes) = read(ipvsadm, text);
    assert_eq!(
        backends(&config.services[0]).persistence.unwrap().as_secs(),
        360
    );
    assert!(
        notes.lines().count() == 1 && notes.starts_with("f:2: commands other than ipvsadm"),
        "{notes}"
    );
}

/// The table does not give the address of a firewall mark service, so it gets a placeholder rather
/// than another service's address.
#[test]
fn fwmark_service_gets_placeholder_vip() {
    let text = "-A -f 80 -s wlc -p 600\n-a -f 80 -r 192.0.2.31:0 -g\n-A -u 192.0.2.53:53 -s rr\n-a -u 192.0.2.53:53 -r 192.0.2.33:53 -g\n";
    let imported = ipvsadm(text).unwrap();
    assert!(
        imported
            .to_review
            .iter()
            .any(|note| note.line == Some(1) && note.what.contains("firewall mark 80"))
    );
    let (config, notes) = read(ipvsadm, text);
    assert_eq!((config.vips.len(), notes.as_str()), (2, ""));
    let [dns, marked] = ["192.0.2.53", "192.0.2.1"].map(|vip| vec![vip.parse().unwrap()]);
    assert_eq!(
        (&config.services[0].vips, &config.services[1].vips),
        (&marked, &dns)
    );
}

/// In keepalived, each real server has its own check that names the server, and the quorum counts
/// weights.
#[test]
fn merges_server_checks_and_imports_weighted_quorum() {
    let server = |last, weight| {
        format!(
            "  real_server 10.0.0.{last} 80 {{\n    weight {weight}\n    MISC_CHECK {{\n      misc_path \"/bin/chk --host=10.0.0.{last}:80 10.0.0.{last}\"\n\
             \x20   }}\n  }}\n"
        )
    };
    let by_weight = |hysteresis| Quorum::Weight {
        weight: 2,
        hysteresis,
    };
    for (weights, more, quorum) in [
        ([3, 1], "", by_weight(0)),
        ([1, 1], "", Quorum::Servers(2)),
        ([1, 1], "hysteresis 1", by_weight(1)),
    ] {
        let servers = server(5, weights[0]) + &server(6, weights[1]);
        let sorry = "sorry_server 10.0.0.9 80";
        let text = format!(
            "virtual_server 192.0.2.1 80 {{\n  protocol TCP\n  quorum 2\n{more}\n{sorry}\n{servers}}}\n"
        );
        let imported = keepalived(&text).unwrap();
        let config = parse(&imported.yaml);
        assert_eq!(backends(&config.services[0]).quorum, quorum, "{weights:?}");
        assert_eq!(imported.lost, []);
        assert!(
            imported.yaml.contains("$SERVER_ADDRESS") && !imported.yaml.contains("10.0.0.5:80"),
            "{}",
            imported.yaml
        );
        // Without a sorry server, keepalived's quorum only runs scripts.
        let (without, _) = read(keepalived, &text.replace(sorry, ""));
        assert_eq!(backends(&without.services[0]).quorum, Quorum::Servers(1));
    }
}

#[test]
fn reports_and_skips_invalid_values() {
    let text = "virtual_server 192.0.2.1 eighty {\n}\n\
                virtual_server 192.0.2.1 80 {\n  lb_algo fastest\n  quorum many\nprotocol TCP\nreal_server 10.0.0 80 {\n}\n  real_server 10.0.0.1 80 {\n weight x\n }\n}\n\
                virtual_server 192.0.2.1 81 {\n  lb_kind LAN\nprotocol TCP\n  real_server 10.0.0.1 81 {\n  }\n}\n\
                virtual_server group none {\n}\n\
                virtual_server 192.0.2.300-4 80 {\nprotocol TCP\n}\n";
    let (config, notes) = read(keepalived, text);
    assert_eq!(config.services.len(), 2);
    let lines = [
        (1, "eighty"),
        (4, "fastest"),
        (5, "many"),
        (7, "10.0.0"),
        (10, "`weight`"),
        (14, "LAN"),
        (19, "`none`"),
        (21, "range"),
    ];
    assert_eq!(notes.lines().count(), lines.len(), "{notes}");
    for (line, part) in lines {
        assert!(
            notes
                .lines()
                .any(|l| l.starts_with(&format!("f:{line}: ")) && l.contains(part)),
            "{line}: {notes}"
        );
    }
}

#[test]
fn keeps_first_of_duplicate_services() {
    let twice = virtual_server("", "").repeat(2);
    let (config, notes) = read(keepalived, &twice);
    assert_eq!(config.services.len(), 1);
    assert!(
        notes.starts_with("f:9: this virtual service is already defined on line 1"),
        "{notes}"
    );
}

#[test]
fn drops_ops_flag_with_nat() {
    for (method, works) in [("NAT", false), ("DR", true)] {
        let text = format!(
            "virtual_server 192.0.2.1 53 {{\n protocol UDP\n ops\n lvs_method {method}\n real_server 10.0.0.1 53 {{\n }}\n}}\n"
        );
        let imported = keepalived(&text).unwrap();
        assert_eq!(
            !backends(&parse(&imported.yaml).services[0])
                .flags
                .is_empty(),
            works,
            "{}",
            imported.yaml
        );
        let notes = imported
            .lost
            .iter()
            .any(|note| note.what.starts_with("the flag ops is dropped: "));
        assert_eq!(notes, !works, "{:?}", imported.lost);
    }
}

/// The expected defaults are taken from keepalived's source code.
#[test]
fn omitted_settings_use_keepalived_defaults() {
    let (config, notes) = read(
        keepalived,
        "virtual_server 192.0.2.1 0 {\nweight 7\nlb_kind DR\nreal_server 10.0.0.1 {\n}\n}\n\
         virtual_server 192.0.2.2 80 {\nprotocol TCP\npersistence_granularity 255.255.255.0\nreal_server 10.0.0.1 80 {\n}\n}\n",
    );
    assert_eq!(notes, "");
    let [all, one] = &config.services[..] else {
        panic!("{:?}", config.services)
    };
    assert_eq!(
        (
            all.protocols[0].to_string().as_str(),
            backends(all).servers[0].weight
        ),
        ("udp", 7)
    );
    for service in [all, one] {
        assert_eq!(backends(service).persistence.unwrap().as_secs(), 360);
        assert_eq!(service.all_failed, AllFailed::Serve, "nothing is checked");
    }
}

#[test]
fn check_inherits_settings_and_server_port() {
    let (check, notes) = check("connect_timeout 2\ndelay_loop 9\nretry 2", "TCP_CHECK {\n}");
    assert_eq!(
        (
            check.timeout.as_secs(),
            check.fall,
            check.port,
            notes.as_str()
        ),
        (2, 3, None, "")
    );
    // Direct routing does not change the destination port.
    let text = virtual_server("", "TCP_CHECK {\n}").replace("10.0.0.1 80", "10.0.0.1 8080");
    let (config, notes) = read(keepalived, &text);
    let of_servers = backends(&config.services[0]);
    assert_eq!(
        (
            of_servers.check.as_ref().unwrap().port,
            of_servers.servers[0].port
        ),
        (Some(8080), None)
    );
    assert_eq!(
        (config.services[0].ports[0].first, notes.as_str()),
        (80, "")
    );
}

#[test]
fn all_failed_is_silent_without_sorry_server() {
    for (sorry, all_failed) in [
        ("", AllFailed::Silent),
        ("sorry_server 10.0.0.9 80", AllFailed::Serve),
    ] {
        let (config, _) = read(keepalived, &virtual_server(sorry, "TCP_CHECK {\n}"));
        assert_eq!(config.services[0].all_failed, all_failed);
    }
    // The same applies if each server has its own check.
    let two = "TCP_CHECK {\n}\n}\nreal_server 10.0.0.2 80 {\nSMTP_CHECK {\n}";
    let (config, _) = read(keepalived, &virtual_server("", two));
    assert_eq!(backends(&config.services[0]).check, None);
    assert_eq!(config.services[0].all_failed, AllFailed::Silent);
}

#[test]
fn rejects_unrendered_templates() {
    for text in [
        "# {{ x }}\nvrrp_instance a {\nstate {{ state }}\n}\n",
        "\n!\n{% for vip in vips %}\n",
        "\n\nstate ${A:-b}\n",
    ] {
        let notes = keepalived(text).unwrap_err().at("f");
        assert!(notes.starts_with("f:3: this is a template"), "{notes}");
    }
}

#[test]
fn misc_check_keeps_user_and_quoting() {
    let misc = |rest: &str| format!("MISC_CHECK {{\nmisc_path '/bin/chk a \"b c\"'\n{rest}\n}}");
    let user = |head: &str, rest: &str| {
        let text = format!("{head}{}", virtual_server("", &misc(rest)));
        let (config, notes) = read(keepalived, &text);
        assert_eq!(notes, "");
        match &backends(&config.services[0]).check.as_ref().unwrap().kind {
            CheckKind::Exec { command, user } => {
                assert_eq!(command[..], ["/bin/chk", "a", "b c"]);
                user.clone().unwrap()
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(user("", ""), "root");
    assert_eq!(user("global_defs {\nscript_user lb\n}\n", ""), "lb");
    assert_eq!(
        user("global_defs {\nscript_user lb\n}\n", "user other"),
        "other"
    );
    assert_eq!(
        user("global_defs {\nenable_script_security\n}\n", ""),
        "keepalived_script"
    );

    let with_group = "global_defs {\nscript_user lb staff\n}\n";
    assert_eq!(user(with_group, ""), "lb:staff");
    assert_eq!(user(with_group, "user other"), "other");
    assert_eq!(user(with_group, "user other adm"), "other:adm");
}

#[test]
fn delay_loop_becomes_healthy_interval() {
    for (setting, healthy_ms, interval_ms) in [
        ("", 60_000, 1000),
        ("delay_loop 15", 15_000, 1000),
        ("delay_loop 2\ndelay_before_retry 5", 2000, 2000),
        ("delay_loop 0.01", 100, 100),
        ("delay_loop 9999", 3_600_000, 1000),
    ] {
        let (check, _) = check(setting, "TCP_CHECK {\n}");
        let healthy_interval = check.healthy_interval.unwrap();
        assert_eq!(healthy_interval.as_millis(), healthy_ms, "{setting}");
        assert_eq!(check.interval.as_millis(), interval_ms, "{setting}");
    }
}

#[test]
fn supplementary_groups_are_reported_unless_scripts_run_as_root() {
    let notes = |user: &str| {
        let head = format!("global_defs {{\nset_supplementary_groups\nscript_user {user}\n}}\n");
        let server = virtual_server("", "MISC_CHECK {\nmisc_path /bin/chk\n}");
        read(keepalived, &(head + &server)).1
    };
    assert!(notes("lb").contains("only the primary group of lb"));
    assert!(notes("lb staff").contains("only the group staff"));
    assert_eq!(notes("root"), "");
    assert_eq!(notes("root staff"), "");
}

#[test]
fn reports_unsupported_check_settings() {
    for (check_, part) in [
        ("TCP_CHECK {\nbindto 10.0.0.9\n}", "`bindto 10.0.0.9`"),
        ("TCP_CHECK {\nfwmark 7\n}", "`fwmark 7`"),
        (
            "TCP_CHECK {\nconnect_ip 10.0.0.2\nconnect_port 81\n}",
            "checks 10.0.0.2 port 81",
        ),
        (
            "SMTP_CHECK {\nhost {\nconnect_ip 10.0.0.2\n}\n}",
            "checks 10.0.0.2",
        ),
        (
            "TCP_CHECK {\n}\nTCP_CHECK {\nconnect_port 81\n}",
            "only one check",
        ),
        ("PING_CHECK {\n}\nTCP_CHECK {\n}", "`PING_CHECK`"),
        (
            "MISC_CHECK {\nmisc_path /bin/x\nmisc_dynamic\n}",
            "`misc_dynamic`",
        ),
        ("HTTP_GET {\nurl {\npath /a\ndigest 12\n}\n}", "`digest 12`"),
        (
            "HTTP_GET {\nurl {\npath /a\n}\nurl {\npath /b\n}\n}",
            "the url /b",
        ),
    ] {
        let (_, notes) = check("", check_);
        assert!(
            notes.lines().count() == 1 && notes.contains(part),
            "{check_}: {notes}"
        );
    }
}

#[test]
fn client_certificate_is_imported() {
    let checked = virtual_server("", "SSL_GET {\nurl {\npath /\n}\n}");
    let (config, notes) = read(
        keepalived,
        &(checked + "SSL {\ncertificate /etc/a.pem\nkey /etc/a.key\npassword hunter2\n}\n"),
    );
    let kind = &backends(&config.services[0]).check.as_ref().unwrap().kind;
    let CheckKind::Http { tls: Some(tls), .. } = kind else {
        panic!("{kind:?}")
    };
    let client = tls.client.clone().unwrap();
    assert_eq!(
        (client.cert, client.key),
        ("/etc/a.pem".into(), Some("/etc/a.key".into()))
    );
    assert!(
        notes.contains("encrypted private keys") && !notes.contains("hunter2"),
        "{notes}"
    );
}

#[test]
fn servers_keep_their_own_checks() {
    let text = "virtual_server 192.0.2.1 53 {\nprotocol UDP\nreal_server 10.0.0.1 53 {\nUDP_CHECK {\npayload 0a 1\n\
                require_reply 0x\n}\n}\nreal_server 10.0.0.2 53 {\nTCP_CHECK {\n}\n}\nreal_server 10.0.0.3 53 {\n}\n}\n";
    let (config, notes) = read(keepalived, text);
    let of_servers = backends(&config.services[0]);
    let kinds = of_servers
        .servers
        .iter()
        .map(|server| Some(server.check.as_ref()?.kind.clone()));
    let udp = CheckKind::Udp {
        send: BytePattern::parse("0a01").unwrap(),
        reply: BytePattern::parse("0x"),
    };
    assert_eq!(
        kinds.collect::<Vec<_>>(),
        [Some(udp), Some(CheckKind::Tcp), None]
    );
    assert_eq!((&of_servers.check, notes.as_str()), (&None, ""));
}

#[test]
fn imports_status_codes_and_literal_patterns() {
    let http = |url: &str| match check("", &format!("HTTP_GET {{\nurl {{\npath /a\n{url}\n}}\n}}"))
        .0
        .kind
    {
        CheckKind::Http {
            status,
            body,
            digest,
            ..
        } => (status, body.or(digest)),
        other => panic!("{other:?}"),
    };
    assert_eq!(http(""), (vec![200..=299], None));
    assert_eq!(
        http("status_code 200 300-399"),
        (vec![200..=200, 300..=399], None)
    );
    assert_eq!(
        http("regex \"all well\""),
        (vec![200..=299], Some("all well".into()))
    );
    let digest = "900150983cd24fb0d6963f7d28e17f72";
    assert_eq!(
        http(&format!("digest {digest}")),
        (vec![200..=299], Some(digest.into()))
    );
}

#[test]
fn expands_address_ranges() {
    let text = "virtual_server_group g {\n 192.0.2.9-11 80\n 192.0.2.16/30 80\n 2001:db8::e-10 80\n}\n\
                virtual_server group g {\nprotocol TCP\n real_server 10.0.0.1 80 {\n }\n}\n";
    let (config, notes) = read(keepalived, text);
    assert_eq!(config.vips.len(), 10);
    assert_eq!(config.services[0].vips.len(), 7);
    // The real server has no address in the other family. One note reports that, and another
    // reports that those services are skipped.
    assert_eq!(notes.lines().count(), 2, "{notes}");
}

#[test]
fn vip_on_server_network_becomes_gateway() {
    let instance = |name: &str, device: &str, net: &str, shared: &str| {
        format!(
            "vrrp_instance {name} {{\ninterface {device}\nunicast_src_ip {net}.2\nunicast_peer {{\n{net}.3\n}}\n\
             virtual_ipaddress {{\n{shared}\n}}\n}}\n"
        )
    };
    let text = instance("inside", "eth1", "10.0.0", "10.0.0.254/24")
        + &instance("outside", "eth0", "192.0.2", "192.0.2.1")
        + "virtual_server 192.0.2.1 80 {\n protocol TCP\n real_server 10.0.0.1 80 {\n }\n}\n";
    let (config, notes) = read(keepalived, &text);
    assert_eq!((config.vips.len(), notes.as_str()), (1, ""));
    let gateway = backends(&config.services[0]).gateway.clone().unwrap();
    assert_eq!(
        (
            gateway.address.to_string().as_str(),
            gateway.interface.as_str()
        ),
        ("10.0.0.254", "eth1")
    );
    let hosts: Vec<String> = config
        .hosts
        .iter()
        .map(|host| format!("{} {}", host.gossip.ip(), host.interface))
        .collect();
    assert_eq!(hosts, ["192.0.2.2 eth0", "192.0.2.3 eth0"]);
}

/// A VRRP instance with these settings and this address.
fn instance(name: &str, settings: &str, address: &str) -> String {
    format!(
        "vrrp_instance {name} {{\ninterface eth0\n{settings}\nvirtual_ipaddress {{\n{address}\n}}\n}}\n"
    )
}

/// A firewall mark service gets its servers' port. If all directors are also real servers, each
/// serves its own clients.
#[test]
fn directors_as_real_servers_become_local() {
    let peers = "unicast_src_ip 192.0.2.14\nunicast_peer {\n192.0.2.15\n}";
    let server = |last, port| {
        format!("real_server 192.0.2.{last} {port} {{\nTCP_CHECK {{\nconnect_port {port}\n}}\n}}\n")
    };
    let marked = |mark, port| {
        format!(
            "virtual_server fwmark {mark} {{\nlb_algo wrr\nlb_kind DR\n{}{}}}\n",
            server(14, port),
            server(15, port)
        )
    };
    let text = instance("pair", peers, "192.0.2.54") + &marked(3, 443) + &marked(7, 80);
    let (config, notes) = read(keepalived, &text);
    assert_eq!((config.services.len(), notes.as_str()), (2, ""));
    for (service, port) in config.services.iter().zip([443, 80]) {
        let backends = backends(service);
        assert_eq!((service.ports[0].first, service.mode), (port, Mode::Shared));
        assert_eq!(
            (backends.servers.len(), backends.servers[0].address),
            (1, ServerAddress::Local)
        );
        assert_eq!(backends.check.as_ref().unwrap().port, None);
    }
}

/// The second mark's port is unknown, because the first mark already uses the servers' port.
#[test]
fn fwmark_servers_keep_their_port() {
    let text = "-A -f 1\n-a -f 1 -r 10.0.0.1:80 -m\n-A -f 2\n-a -f 2 -r 10.0.0.2:80 -m\n";
    let (config, _) = read(ipvsadm, text);
    let ports: Vec<_> = config
        .services
        .iter()
        .map(|s| (s.mode, backends(s).servers[0].port))
        .collect();
    assert_eq!(ports, [(Mode::Shared, None), (Mode::Off, Some(80))]);
}

/// A firewall mark may apply to UDP packets as well as to TCP packets.
#[test]
fn fwmark_service_uses_virtual_server_protocol() {
    for (written, protocol) in [("UDP", Protocol::Udp), ("TCP", Protocol::Tcp)] {
        let text = format!(
            "virtual_server fwmark 3 {{\nprotocol {written}\nops\nlb_kind DR\nreal_server 10.0.0.1 53 {{\n}}\n}}\n"
        );
        let (config, notes) = read(keepalived, &text);
        let service = &config.services[0];
        assert_eq!(
            (service.protocols.as_slice(), service.mode),
            (&[protocol][..], Mode::Shared)
        );
        assert_eq!((backends(service).flags.len(), notes.as_str()), (1, ""));
    }
}

#[test]
fn drops_flags_that_keepalived_ignores() {
    for (written, flags, count) in [
        ("lb_algo mh\nsh-fallback", 0, 1),
        ("sh-port\nlb_algo sh", 0, 1),
        ("lb_algo sh\nsh-port", 1, 0),
        ("lb_algo mh\nmh-port", 1, 0),
        ("protocol TCP\nops", 0, 0),
    ] {
        let text = virtual_server(written, "");
        let (config, notes) = (read(keepalived, &text).0, review_notes(&text));
        let found = (
            backends(&config.services[0]).flags.len(),
            notes.matches("ignores this flag").count(),
        );
        assert_eq!(found, (flags, count), "{written}: {notes}");
    }
}

#[test]
fn skips_commands_that_only_mention_ipvsadm() {
    let table = "-A -t 192.0.2.1:80\n-a -t 192.0.2.1:80 -r 10.0.0.1\n";
    let (_, notes) = read(ipvsadm, &format!("{table}chkconfig ipvsadm on\n"));
    assert!(
        notes.lines().count() == 1 && notes.starts_with("f:3: commands other than ipvsadm"),
        "{notes}"
    );
    let (_, notes) = read(
        ipvsadm,
        &format!("{table}ipvsadm \u{2013}A -t 192.0.2.1:81\n"),
    );
    assert!(notes.contains('\u{2013}'), "{notes}");
}

#[test]
fn reports_missing_include_file() {
    let text = virtual_server("include web.conf", "");
    let (_, notes) = read(keepalived, &text);
    assert!(
        notes.starts_with("f:4: cannot read the included file web.conf"),
        "{notes}"
    );
}

#[test]
fn failure_detection_time_matches_keepalived() {
    for (checked, interval, timeout, fall) in [
        ("TCP_CHECK {\nconnect_timeout 2\n}", 1000, 2000, 2),
        (
            "TCP_CHECK {\nconnect_timeout 2\nretry 3\ndelay_before_retry 3.5\n}",
            3500,
            2000,
            4,
        ),
        ("TCP_CHECK {\nretry 0\n}", 30_000, 5000, 1),
        (
            "HTTP_GET {\nurl {\npath /\n}\nnb_get_retry 5\n}",
            3000,
            5000,
            6,
        ),
        ("MISC_CHECK {\nmisc_path /bin/true\n}", 30_000, 30_000, 1),
        (
            "MISC_CHECK {\nmisc_path /bin/true\nmisc_timeout 40\n}",
            30_000,
            40_000,
            1,
        ),
        (
            "TCP_CHECK {\nconnect_timeout 20\nretry 3\ndelay_before_retry 2\n}",
            2000,
            20_000,
            4,
        ),
    ] {
        let (check, notes) = check("delay_loop 30", checked);
        let found = (
            check.interval.as_millis(),
            check.timeout.as_millis(),
            check.fall,
        );
        assert_eq!(
            (found, notes.as_str()),
            ((interval, timeout, fall), ""),
            "{checked}"
        );
    }
}

/// If the config parser rejects a value that the importer accepted, the part that contains it is
/// dropped.
#[test]
fn drops_parts_that_the_parser_rejects() {
    let broken = "HTTP_GET {\nurl {\npath \"no path\"\n}\n}";
    let (config, notes) = read(keepalived, &virtual_server("", broken));
    assert_eq!(backends(&config.services[0]).check, None);
    assert!(
        notes.starts_with("f:1: the check of the service http had to be dropped: "),
        "{notes}"
    );
}

/// If there are more services than a cluster allows, the first ones are converted and a single note
/// covers the rest.
#[test]
fn truncates_services_beyond_the_limit() {
    let one = |n: u32| {
        let port = n % 60_000 + 1;
        format!(
            "-A -t 192.0.2.1:{port} -s rr\n-a -t 192.0.2.1:{port} -r 10.0.{}.{} -g\n",
            n / 200 % 200,
            n % 200 + 1
        )
    };
    let table: String = (0..20_000).map(one).collect();
    let (config, notes) = read(ipvsadm, &table);
    assert_eq!(
        (config.services.len(), notes.lines().count()),
        (64, 1),
        "{notes}"
    );
}

#[test]
fn status_code_lines_accumulate() {
    let (check, notes) = check(
        "",
        "HTTP_GET {\nurl {\npath /\nstatus_code 204\nstatus_code 301-302\n}\n}",
    );
    let CheckKind::Http { status, .. } = check.kind else {
        panic!("{check:?}")
    };
    assert_eq!((status, notes.as_str()), (vec![204..=204, 301..=302], ""));
}

#[test]
fn imports_inhibit_on_failure() {
    for (settings, real, keeps) in [
        ("lb_algo rr", "", false),
        ("lb_algo rr", "inhibit_on_failure", true),
        ("lb_algo rr\ninhibit_on_failure", "", true),
        (
            "lb_algo rr\ninhibit_on_failure",
            "inhibit_on_failure off",
            false,
        ),
        ("lb_algo wlc", "", false),
    ] {
        let (config, _) = read(
            keepalived,
            &virtual_server(settings, &format!("{real}\nTCP_CHECK {{\n}}")),
        );
        assert_eq!(
            backends(&config.services[0]).inhibit_on_failure,
            keeps,
            "{settings} {real}"
        );
    }
}

#[test]
fn rejected_value_is_reported_at_its_source_line() {
    let (_, notes) = read(
        keepalived,
        &virtual_server("", "HTTP_GET {\nurl {\npath \"/a b\"\n}\n}"),
    );
    assert!(
        notes.starts_with("f:1: the check of the service http had to be dropped: `path`"),
        "{notes}"
    );
}
