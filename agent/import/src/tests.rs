use onemac_config::{
    AllFailed, Backends, Bytes, Check, CheckKind, Definition, Mode, Protocol, Quorum, ServerAddress, Service,
};

use crate::{ConfigFile, Imported, Options, ipvsadm, keepalived, keepalived_cluster};

mod nodes;
mod vrrp;

fn faults(read: fn(&str) -> Result<Imported, crate::Faults>, text: &str) -> String {
    read(text).map(|imported| imported.yaml).unwrap_err().at("f")
}

/// The definition made from a text, and the notes on settings that were not converted.
fn read(read: fn(&str) -> Result<Imported, crate::Faults>, text: &str) -> (Definition, String) {
    let Imported { yaml, lost, .. } =
        read(text).unwrap_or_else(|faults| panic!("{}\n{text}", faults.at("f")));
    let definition = onemac_config::parse("a", &yaml).unwrap_or_else(|problems| panic!("{problems}\n{yaml}"));
    assert_eq!(definition.not_yet(), []);
    (definition, lost.iter().map(|note| note.at("f")).collect::<Vec<_>>().join("\n"))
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

/// The check made from `real` in the block of a real server, and the notes on settings that were not converted.
fn check(settings: &str, real: &str) -> (Check, String) {
    let (definition, lost) = read(keepalived, &virtual_server(settings, real));
    (backends(&definition.services[0]).check.clone().unwrap(), lost)
}

#[test]
fn every_wrong_line_of_a_table_is_told_and_costs_no_other() {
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
    // Servers of a virtual service that is left out are left out with it.
    let right = "-a -t 192.0.2.1:80 -r 10.0.0.1 -m\n-a --sctp-service 192.0.2.1:84 -r 10.0.0.1 -m\n\
                 -A -t 192.0.2.1:90 -s rr\n-a -t 192.0.2.1:90 -r 10.0.0.1 -g\n";
    let (definition, told) = read(ipvsadm, &format!("{wrong}{right}"));
    assert_eq!(definition.services.len(), 1);
    assert_eq!(told.lines().count(), 14, "{told}");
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
        let found = told.lines().nth(line - 1).unwrap();
        assert!(found.starts_with(&format!("f:{line}: ")) && found.contains(part), "{found}");
    }
}

#[test]
fn what_is_no_table_is_told_in_one_line() {
    let shown = "IP Virtual Server version 1.2.1 (size=4096)\nProt LocalAddress:Port Scheduler Flags\n";
    let script = "#!/bin/sh\nVIP=192.0.2.1\n/sbin/ipvsadm -C\n/sbin/ipvsadm -A -t $VIP:80 -s rr\n";
    for (text, part) in [
        (shown, "f:1: this is the output of `ipvsadm -L`. Import the output of `ipvsadm-save -n`"),
        (script, "f:4: the script uses variables. Run it, and then import the output of `ipvsadm-save -n`"),
        ("# empty rules file for ipvsadm\n", "no virtual service"),
    ] {
        let told = faults(ipvsadm, text);
        assert!(told.lines().count() == 1 && told.contains(part), "{told}");
    }
    assert!(faults(keepalived, "global_defs {\n}\n").contains("no virtual_server or"));
}

#[test]
fn a_start_script_is_read_as_a_shell_reads_it() {
    let text = "#!/bin/sh\nifconfig eth0:0 192.0.2.1 up\nsudo /sbin/ipvsadm -C && ipvsadm -A -t 192.0.2.1:80 -p \\\n  -s rr\n\
                ipvsadm -a -t 192.0.2.1:80 -r 10.0.0.1 -g >/dev/null 2>&1; ipvsadm -Ln --timeout\necho done # ipvsadm\n";
    let (definition, told) = read(ipvsadm, text);
    assert_eq!(backends(&definition.services[0]).persistence.unwrap().as_secs(), 360);
    assert!(told.lines().count() == 1 && told.starts_with("f:2: commands other than ipvsadm"), "{told}");
}

/// A mark's address is not in the table, so it becomes a placeholder, and another service's address is not used for it.
#[test]
fn a_mark_has_an_address_of_its_own() {
    let text = "-A -f 80 -s wlc -p 600\n-a -f 80 -r 192.0.2.31:0 -g\n-A -u 192.0.2.53:53 -s rr\n-a -u 192.0.2.53:53 -r 192.0.2.33:53 -g\n";
    let imported = ipvsadm(text).unwrap();
    assert!(
        imported
            .placeholders
            .iter()
            .any(|note| note.line == Some(1) && note.what.contains("firewall mark 80"))
    );
    let (definition, told) = read(ipvsadm, text);
    assert_eq!((definition.vips.len(), told.as_str()), (2, ""));
    let [dns, marked] = ["192.0.2.53", "192.0.2.1"].map(|vip| vec![vip.parse().unwrap()]);
    assert_eq!((&definition.services[0].vips, &definition.services[1].vips), (&marked, &dns));
}

/// In keepalived each real server has a check of its own, which names it, and a quorum counts weights.
#[test]
fn one_check_asks_each_server_and_a_quorum_counts_weights() {
    let server = |last, weight| {
        format!(
            "  real_server 10.0.0.{last} 80 {{\n    weight {weight}\n    MISC_CHECK {{\n      misc_path \"/bin/chk --host=10.0.0.{last}:80 10.0.0.{last}\"\n\
             \x20   }}\n  }}\n"
        )
    };
    let by_weight = |hysteresis| Quorum::Weight { weight: 2, hysteresis };
    for (weights, more, quorum) in
        [([3, 1], "", by_weight(0)), ([1, 1], "", Quorum::Servers(2)), ([1, 1], "hysteresis 1", by_weight(1))]
    {
        let servers = server(5, weights[0]) + &server(6, weights[1]);
        let sorry = "sorry_server 10.0.0.9 80";
        let text = format!(
            "virtual_server 192.0.2.1 80 {{\n  protocol TCP\n  quorum 2\n{more}\n{sorry}\n{servers}}}\n"
        );
        let imported = keepalived(&text).unwrap();
        let definition = onemac_config::parse("a", &imported.yaml).unwrap();
        assert_eq!(backends(&definition.services[0]).quorum, quorum, "{weights:?}");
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
fn a_wrong_value_costs_itself_and_is_told_with_its_line() {
    let text = "virtual_server 192.0.2.1 eighty {\n}\n\
                virtual_server 192.0.2.1 80 {\n  lb_algo fastest\n  quorum many\nprotocol TCP\nreal_server 10.0.0 80 {\n}\n  real_server 10.0.0.1 80 {\n weight x\n }\n}\n\
                virtual_server 192.0.2.1 81 {\n  lb_kind LAN\nprotocol TCP\n  real_server 10.0.0.1 81 {\n  }\n}\n\
                virtual_server group none {\n}\n\
                virtual_server 192.0.2.300-4 80 {\nprotocol TCP\n}\n";
    let (definition, told) = read(keepalived, text);
    assert_eq!(definition.services.len(), 2);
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
    assert_eq!(told.lines().count(), lines.len(), "{told}");
    for (line, part) in lines {
        assert!(
            told.lines().any(|l| l.starts_with(&format!("f:{line}: ")) && l.contains(part)),
            "{line}: {told}"
        );
    }
}

#[test]
fn of_one_service_twice_the_first_is_taken() {
    let twice = virtual_server("", "").repeat(2);
    let (definition, told) = read(keepalived, &twice);
    assert_eq!(definition.services.len(), 1);
    assert!(told.starts_with("f:9: this virtual service is already defined on line 1"), "{told}");
}

#[test]
fn a_flag_by_which_no_client_gets_an_answer_is_left_out() {
    for (method, works) in [("NAT", false), ("DR", true)] {
        let text = format!(
            "virtual_server 192.0.2.1 53 {{\n protocol UDP\n ops\n lvs_method {method}\n real_server 10.0.0.1 53 {{\n }}\n}}\n"
        );
        let imported = keepalived(&text).unwrap();
        assert_eq!(imported.yaml.contains("ops"), works, "{}", imported.yaml);
        let told = imported.lost.iter().any(|note| note.what.starts_with("the flag ops is dropped: "));
        assert_eq!(told, !works, "{:?}", imported.lost);
    }
}

/// keepalived's defaults, from its sources.
#[test]
fn what_is_not_written_is_as_in_keepalived() {
    let (definition, told) = read(
        keepalived,
        "virtual_server 192.0.2.1 0 {\nweight 7\nlb_kind DR\nreal_server 10.0.0.1 {\n}\n}\n\
         virtual_server 192.0.2.2 80 {\nprotocol TCP\npersistence_granularity 255.255.255.0\nreal_server 10.0.0.1 80 {\n}\n}\n",
    );
    assert_eq!(told, "");
    let [all, one] = &definition.services[..] else { panic!("{:?}", definition.services) };
    assert_eq!((all.protocols[0].to_string().as_str(), backends(all).servers[0].weight), ("udp", 7));
    for service in [all, one] {
        assert_eq!(backends(service).persistence.unwrap().as_secs(), 360);
        assert_eq!(service.all_failed, AllFailed::Serve, "nothing is checked");
    }
}

#[test]
fn a_check_inherits_and_asks_the_port_of_its_server() {
    let (check, told) = check("connect_timeout 2\ndelay_loop 9\nretry 2", "TCP_CHECK {\n}");
    assert_eq!((check.timeout.as_secs(), check.fall, check.port, told.as_str()), (2, 3, None, ""));
    // Direct routing leaves the clients' port alone.
    let text = virtual_server("", "TCP_CHECK {\n}").replace("10.0.0.1 80", "10.0.0.1 8080");
    let (definition, told) = read(keepalived, &text);
    let of_servers = backends(&definition.services[0]);
    assert_eq!((of_servers.check.as_ref().unwrap().port, of_servers.servers[0].port), (Some(8080), None));
    assert_eq!((definition.services[0].ports[0].first, told.as_str()), (80, ""));
}

#[test]
fn while_all_servers_fail_nobody_gets_clients_but_the_sorry_server() {
    for (sorry, all_failed) in [("", AllFailed::Silent), ("sorry_server 10.0.0.9 80", AllFailed::Serve)] {
        let (definition, _) = read(keepalived, &virtual_server(sorry, "TCP_CHECK {\n}"));
        assert_eq!(definition.services[0].all_failed, all_failed);
    }
    // The same where each server has a check of its own.
    let two = "TCP_CHECK {\n}\n}\nreal_server 10.0.0.2 80 {\nSMTP_CHECK {\n}";
    let (definition, _) = read(keepalived, &virtual_server("", two));
    assert_eq!(backends(&definition.services[0]).check, None);
    assert_eq!(definition.services[0].all_failed, AllFailed::Silent);
}

#[test]
fn a_template_is_named() {
    for text in [
        "# {{ x }}\nvrrp_instance a {\nstate {{ state }}\n}\n",
        "\n!\n{% for vip in vips %}\n",
        "\n\nstate ${A:-b}\n",
    ] {
        let told = keepalived(text).unwrap_err().at("f");
        assert!(told.starts_with("f:3: this is a template"), "{told}");
    }
}

#[test]
fn a_command_runs_as_there_and_its_quotes_are_read() {
    let misc = |rest: &str| format!("MISC_CHECK {{\nmisc_path '/bin/chk a \"b c\"'\n{rest}\n}}");
    let user = |head: &str, rest: &str| {
        let text = format!("{head}{}", virtual_server("", &misc(rest)));
        let (definition, told) = read(keepalived, &text);
        assert_eq!(told, "");
        match &backends(&definition.services[0]).check.as_ref().unwrap().kind {
            CheckKind::Exec { command, user } => {
                assert_eq!(command[..], ["/bin/chk", "a", "b c"]);
                user.clone().unwrap()
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(user("", ""), "root");
    assert_eq!(user("global_defs {\nscript_user lb\n}\n", ""), "lb");
    assert_eq!(user("global_defs {\nscript_user lb\n}\n", "user other"), "other");
    assert_eq!(user("global_defs {\nenable_script_security\n}\n", ""), "keepalived_script");
}

#[test]
fn what_a_check_cannot_do_is_told() {
    for (check_, part) in [
        ("TCP_CHECK {\nbindto 10.0.0.9\n}", "`bindto 10.0.0.9`"),
        ("TCP_CHECK {\nfwmark 7\n}", "`fwmark 7`"),
        ("TCP_CHECK {\nconnect_ip 10.0.0.2\nconnect_port 81\n}", "checks 10.0.0.2 port 81"),
        ("SMTP_CHECK {\nhost {\nconnect_ip 10.0.0.2\n}\n}", "checks 10.0.0.2"),
        ("TCP_CHECK {\n}\nTCP_CHECK {\nconnect_port 81\n}", "only one check"),
        ("PING_CHECK {\n}\nTCP_CHECK {\n}", "`PING_CHECK`"),
        ("MISC_CHECK {\nmisc_path /bin/x\nmisc_dynamic\n}", "`misc_dynamic`"),
        ("HTTP_GET {\nurl {\npath /a\ndigest 12\n}\n}", "`digest 12`"),
        ("HTTP_GET {\nurl {\npath /a\n}\nurl {\npath /b\n}\n}", "the url /b"),
        ("TCP_CHECK {\nconnect_tmeout 3\n}", "unknown keyword"),
    ] {
        let (_, told) = check("", check_);
        assert!(told.lines().count() == 1 && told.contains(part), "{check_}: {told}");
    }
}

#[test]
fn client_certificate_is_imported() {
    let checked = virtual_server("", "SSL_GET {\nurl {\npath /\n}\n}");
    let (definition, told) =
        read(keepalived, &(checked + "SSL {\ncertificate /etc/a.pem\nkey /etc/a.key\npassword hunter2\n}\n"));
    let kind = &backends(&definition.services[0]).check.as_ref().unwrap().kind;
    let CheckKind::Http { tls: Some(tls), .. } = kind else { panic!("{kind:?}") };
    let client = tls.client.clone().unwrap();
    assert_eq!((client.cert, client.key), ("/etc/a.pem".into(), Some("/etc/a.key".into())));
    assert!(told.contains("encrypted private keys") && !told.contains("hunter2"), "{told}");
}

#[test]
fn servers_keep_their_own_checks() {
    let text = "virtual_server 192.0.2.1 53 {\nprotocol UDP\nreal_server 10.0.0.1 53 {\nUDP_CHECK {\npayload 0a 1\n\
                require_reply 0x\n}\n}\nreal_server 10.0.0.2 53 {\nTCP_CHECK {\n}\n}\nreal_server 10.0.0.3 53 {\n}\n}\n";
    let (definition, told) = read(keepalived, text);
    let of_servers = backends(&definition.services[0]);
    let kinds = of_servers.servers.iter().map(|server| Some(server.check.as_ref()?.kind.clone()));
    let udp = CheckKind::Udp { send: Bytes::parse("0a01").unwrap(), reply: Bytes::parse("0x") };
    assert_eq!(kinds.collect::<Vec<_>>(), [Some(udp), Some(CheckKind::Tcp), None]);
    assert_eq!((&of_servers.check, told.as_str()), (&None, ""));
}

#[test]
fn statuses_and_plain_patterns_are_demanded() {
    let http = |url: &str| match check("", &format!("HTTP_GET {{\nurl {{\npath /a\n{url}\n}}\n}}")).0.kind {
        CheckKind::Http { status, body, digest, .. } => (status, body.or(digest)),
        other => panic!("{other:?}"),
    };
    assert_eq!(http(""), (vec![200..=299], None));
    assert_eq!(http("status_code 200 300-399"), (vec![200..=200, 300..=399], None));
    assert_eq!(http("regex \"all well\""), (vec![200..=299], Some("all well".into())));
    let digest = "900150983cd24fb0d6963f7d28e17f72";
    assert_eq!(http(&format!("digest {digest}")), (vec![200..=299], Some(digest.into())));
}

#[test]
fn ranges_of_addresses_are_written_out() {
    let text = "virtual_server_group g {\n 192.0.2.9-11 80\n 192.0.2.16/30 80\n 2001:db8::e-10 80\n}\n\
                virtual_server group g {\nprotocol TCP\n real_server 10.0.0.1 80 {\n }\n}\n";
    let (definition, told) = read(keepalived, text);
    assert_eq!(definition.vips.len(), 10);
    assert_eq!(definition.services[0].vips.len(), 7);
    // The real server has no address of the other family: one note says that, and one that nothing is left of those services.
    assert_eq!(told.lines().count(), 2, "{told}");
}

#[test]
fn the_address_on_the_servers_side_is_a_gateway() {
    let instance = |name: &str, device: &str, net: &str, shared: &str| {
        format!(
            "vrrp_instance {name} {{\ninterface {device}\nunicast_src_ip {net}.2\nunicast_peer {{\n{net}.3\n}}\n\
             virtual_ipaddress {{\n{shared}\n}}\n}}\n"
        )
    };
    let text = instance("inside", "eth1", "10.0.0", "10.0.0.254/24")
        + &instance("outside", "eth0", "192.0.2", "192.0.2.1")
        + "virtual_server 192.0.2.1 80 {\n protocol TCP\n real_server 10.0.0.1 80 {\n }\n}\n";
    let (definition, told) = read(keepalived, &text);
    assert_eq!((definition.vips.len(), told.as_str()), (1, ""));
    let gateway = backends(&definition.services[0]).gateway.clone().unwrap();
    assert_eq!((gateway.address.to_string().as_str(), gateway.interface.as_str()), ("10.0.0.254", "eth1"));
    let hosts: Vec<String> =
        definition.hosts.iter().map(|host| format!("{} {}", host.gossip.ip(), host.interface)).collect();
    assert_eq!(hosts, ["192.0.2.2 eth0", "192.0.2.3 eth0"]);
}

/// A VRRP instance with these settings and this address.
fn instance(name: &str, settings: &str, address: &str) -> String {
    format!("vrrp_instance {name} {{\ninterface eth0\n{settings}\nvirtual_ipaddress {{\n{address}\n}}\n}}\n")
}

/// A mark gets the servers' port. If all directors are servers too, each serves its own clients.
#[test]
fn directors_that_are_servers_are_local_and_the_marks_port_is_theirs() {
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
    let (definition, told) = read(keepalived, &text);
    assert_eq!((definition.services.len(), told.as_str()), (2, ""));
    for (service, port) in definition.services.iter().zip([443, 80]) {
        let backends = backends(service);
        assert_eq!((service.ports[0].first, service.mode), (port, Mode::Shared));
        assert_eq!((backends.servers.len(), backends.servers[0].address), (1, ServerAddress::Local));
        assert_eq!(backends.check.as_ref().unwrap().port, None);
    }
}

/// The second mark's own port is unknown, since the first has that of the servers.
#[test]
fn servers_behind_a_mark_keep_their_port() {
    let text = "-A -f 1\n-a -f 1 -r 10.0.0.1:80 -m\n-A -f 2\n-a -f 2 -r 10.0.0.2:80 -m\n";
    let (definition, _) = read(ipvsadm, text);
    let ports: Vec<_> = definition.services.iter().map(|s| (s.mode, backends(s).servers[0].port)).collect();
    assert_eq!(ports, [(Mode::Shared, None), (Mode::Off, Some(80))]);
}

/// A mark may be that of UDP's packets, whatever the virtual server says.
#[test]
fn a_marks_packets_have_the_protocol_of_its_virtual_server() {
    for (written, protocol) in [("UDP", Protocol::Udp), ("TCP", Protocol::Tcp)] {
        let text = format!(
            "virtual_server fwmark 3 {{\nprotocol {written}\nops\nlb_kind DR\nreal_server 10.0.0.1 53 {{\n}}\n}}\n"
        );
        let (definition, told) = read(keepalived, &text);
        let service = &definition.services[0];
        assert_eq!((service.protocols.as_slice(), service.mode), (&[protocol][..], Mode::Shared));
        assert_eq!((backends(service).flags.len(), told.as_str()), (1, ""));
    }
}

#[test]
fn a_flag_that_keepalived_ignores_is_not_carried_over() {
    for (written, flags, notes) in [
        ("lb_algo mh\nsh-fallback", 0, 1),
        ("sh-port\nlb_algo sh", 0, 1),
        ("lb_algo sh\nsh-port", 1, 0),
        ("lb_algo mh\nmh-port", 1, 0),
        ("protocol TCP\nops", 0, 0),
    ] {
        let (definition, told) = read(keepalived, &virtual_server(written, ""));
        let found = (backends(&definition.services[0]).flags.len(), told.lines().count());
        assert_eq!(found, (flags, notes), "{written}: {told}");
    }
}

#[test]
fn a_command_that_only_names_the_program_is_none_of_its_own() {
    let table = "-A -t 192.0.2.1:80\n-a -t 192.0.2.1:80 -r 10.0.0.1\n";
    let (_, told) = read(ipvsadm, &format!("{table}chkconfig ipvsadm on\n"));
    assert!(told.lines().count() == 1 && told.starts_with("f:3: commands other than ipvsadm"), "{told}");
    let (_, told) = read(ipvsadm, &format!("{table}ipvsadm \u{2013}A -t 192.0.2.1:81\n"));
    assert!(told.contains('\u{2013}'), "{told}");
}

#[test]
fn a_file_that_is_not_there_is_asked_for() {
    let text = virtual_server("include web.conf", "");
    let (_, told) = read(keepalived, &text);
    assert!(told.starts_with("f:4: cannot read the included file web.conf"), "{told}");
}

#[test]
fn a_dead_server_is_found_as_soon_as_by_keepalived() {
    for (checked, interval, timeout, fall) in [
        ("TCP_CHECK {\nconnect_timeout 2\n}", 2000, 2000, 2),
        ("TCP_CHECK {\nconnect_timeout 2\nretry 3\ndelay_before_retry 3.5\n}", 3500, 2000, 4),
        ("TCP_CHECK {\nretry 0\n}", 30_000, 5000, 1),
        ("HTTP_GET {\nurl {\npath /\n}\nnb_get_retry 5\n}", 5000, 5000, 6),
        ("MISC_CHECK {\nmisc_path /bin/true\n}", 30_000, 30_000, 1),
        ("MISC_CHECK {\nmisc_path /bin/true\nmisc_timeout 40\n}", 40_000, 40_000, 1),
    ] {
        let (check, told) = check("delay_loop 30", checked);
        let found = (check.interval.as_millis(), check.timeout.as_millis(), check.fall);
        assert_eq!((found, told.as_str()), ((interval, timeout, fall), ""), "{checked}");
    }
}

/// A value that only the definition's parser refuses removes the part that contains it.
#[test]
fn what_is_printed_is_accepted() {
    let broken = "HTTP_GET {\nurl {\npath \"no path\"\n}\n}";
    let (definition, told) = read(keepalived, &virtual_server("", broken));
    assert_eq!(backends(&definition.services[0]).check, None);
    assert!(told.starts_with("f:1: the check of the service http had to be dropped: "), "{told}");
}

/// More services than a cluster can have: the first are converted, and one note covers the rest.
#[test]
fn of_twenty_thousand_services_the_first_are_carried_over() {
    let one = |n: u32| {
        let port = n % 60_000 + 1;
        format!(
            "-A -t 192.0.2.1:{port} -s rr\n-a -t 192.0.2.1:{port} -r 10.0.{}.{} -g\n",
            n / 200 % 200,
            n % 200 + 1
        )
    };
    let table: String = (0..20_000).map(one).collect();
    let (definition, told) = read(ipvsadm, &table);
    assert_eq!((definition.services.len(), told.lines().count()), (64, 1), "{told}");
}

#[test]
fn lines_of_statuses_add_up() {
    let (check, told) = check("", "HTTP_GET {\nurl {\npath /\nstatus_code 204\nstatus_code 301-302\n}\n}");
    let CheckKind::Http { status, .. } = check.kind else { panic!("{check:?}") };
    assert_eq!((status, told.as_str()), (vec![204..=204, 301..=302], ""));
}

#[test]
fn a_failed_server_keeps_its_connections_only_if_the_file_says_so() {
    for (settings, real, keeps) in [
        ("lb_algo rr", "", false),
        ("lb_algo rr", "inhibit_on_failure", true),
        ("lb_algo rr\ninhibit_on_failure", "", true),
        ("lb_algo rr\ninhibit_on_failure", "inhibit_on_failure off", false),
        ("lb_algo wlc", "", false),
    ] {
        let (definition, _) =
            read(keepalived, &virtual_server(settings, &format!("{real}\nTCP_CHECK {{\n}}")));
        assert_eq!(backends(&definition.services[0]).inhibit_on_failure, keeps, "{settings} {real}");
    }
}

#[test]
fn a_refused_value_is_told_with_its_place_in_the_source_alone() {
    let (_, told) = read(keepalived, &virtual_server("", "HTTP_GET {\nurl {\npath \"/a b\"\n}\n}"));
    assert!(told.starts_with("f:1: the check of the service http had to be dropped: `path`"), "{told}");
}
