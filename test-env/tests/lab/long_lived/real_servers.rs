//! Runs Redis, MariaDB, HAProxy, NFS-Ganesha and Mosquitto with the settings that the manual gives.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, Netns, Process, addr, client_v4, command_with_mounts, connect_from};

use super::{PATIENCE, plan, run};

const APPLICATIONS: &str = include_str!("../../../../docs/reference/applications.md");

/// Returns the service of this name from the table of settings, with h1 as its preferred host.
fn documented_service(name: &str) -> Result<String> {
    let start = format!("{{ name: {name},");
    let service = APPLICATIONS
        .split('`')
        .find(|code| code.starts_with(&start));
    let service = service.with_context(|| format!("the manual has no service {name}"))?;
    Ok(service.replace(&start, &format!("{start} hosts: [h1, h2], preempt: true,")))
}

/// Runs a script that starts a server, and waits for its port. `config` is in `$DIR/config`.
fn serve(lab: &Lab, netns: &Netns, port: u16, config: &str, script: &str) -> Result<Process> {
    let dir = lab.dir().join(format!("{}-{port}", netns.name()));
    fs::create_dir(&dir)?;
    fs::write(dir.join("config"), config)?;
    let command = command_with_mounts(netns, &dir, &[], script)?;
    let server = Process::start(command, script, &dir.join("log"), false)?;

    lab.wait_until("the server to listen", PATIENCE * 2, || {
        let listeners = netns.run("ss", &["-Hlnt", &format!("sport = :{port}")])?;
        ensure!(!listeners.is_empty(), "{}", server.log_tail(10));
        Ok(true)
    })?;
    Ok(server)
}

fn serve_on_hosts(lab: &Lab, port: u16, config: &str, script: &str) -> Result<Vec<Process>> {
    let hosts = lab.hosts().iter();
    hosts
        .map(|host| serve(lab, host.netns(), port, config, script))
        .collect()
}

/// Starts HAProxy on every host, in front of a server on the neighbour.
fn start_proxies(lab: &Lab, port: u16) -> Result<Vec<Process>> {
    let config = format!(
        "global\n maxconn 200\n\
         defaults\n timeout connect 10s\n timeout client 1h\n timeout server 1h\n\
         listen proxy\n bind :{port}\n server one {}:{port}\n",
        addr::NEIGHBOUR4
    );
    serve_on_hosts(lab, port, &config, "haproxy -db -f $DIR/config")
}

/// Connects twenty clients, each of which sends a request and checks the reply.
fn connect_all(lab: &Lab, port: u16, request: &[u8], reply: &[u8]) -> Result<Vec<TcpStream>> {
    let connect = |client: IpAddr| {
        let server = (addr::VIP4, port).into();
        let mut stream = lab
            .clients()
            .within(|| connect_from(client, server, PATIENCE))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.write_all(request)?;
        expect(&mut stream, reply)?;
        Ok(stream)
    };
    client_v4(20).into_iter().map(connect).collect()
}

fn expect(stream: &mut TcpStream, expected: &[u8]) -> Result<()> {
    let mut received = vec![0; expected.len()];
    stream.read_exact(&mut received)?;
    ensure!(received == expected, "received {}", received.escape_ascii());
    Ok(())
}

fn ensure_reset(streams: &mut [TcpStream]) -> Result<()> {
    for stream in streams {
        let outcome = stream.read(&mut [0]).map_err(|error| error.kind());
        ensure!(outcome == Err(ErrorKind::ConnectionReset), "{outcome:?}");
    }
    Ok(())
}

fn start_agent(lab: &Lab, number: usize) -> Result<()> {
    lab.host(number).start_agent()?;
    lab.wait_settled().map(drop)
}

#[test]
#[ignore = "needs root"]
fn redis_clients_survive_a_returning_peer_and_learn_of_a_shutdown() -> Result<()> {
    const SUBSCRIBED: &[u8] = b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n";
    const MESSAGE: &[u8] = b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n";

    let lab = Lab::build(&plan(2, "relay", "stop_timeout: 2s", ""))?;
    let config = "protected-mode no\nsave \"\"\ndir /run\n";
    let _redis = serve(
        &lab,
        lab.neighbour(),
        6379,
        config,
        "redis-server $DIR/config",
    )?;
    let _proxies = start_proxies(&lab, 6379)?;

    start_agent(&lab, 1)?;
    let mut subscribers = connect_all(&lab, 6379, b"SUBSCRIBE news\r\n", SUBSCRIBED)?;
    let mut pool = connect_all(&lab, 6379, b"PING\r\n", b"+PONG\r\n")?;

    start_agent(&lab, 2)?;
    lab.wait_until("h1 to keep the connections", PATIENCE, || {
        let slice = &lab.host(1).status()?["moving"][0];
        Ok(slice["connections"].as_u64() > Some(0))
    })?;
    for publisher in &mut pool {
        publisher.write_all(b"PUBLISH news hi\r\n")?;
        expect(publisher, b":20\r\n")?;
        for subscriber in &mut subscribers {
            expect(subscriber, MESSAGE)?;
        }
    }

    ensure!(lab.host(1).stop_agent()?.success());
    ensure_reset(&mut subscribers)?;
    ensure_reset(&mut pool)
}

#[test]
#[ignore = "needs root"]
fn mariadb_releases_the_lock_of_a_closed_connection() -> Result<()> {
    const SETUP: &str =
        "create database app;\ncreate table app.t (n int);\ninsert into app.t values (0);\n";
    // By default, the buffer pool reserves more address space than User Mode Linux has.
    const SERVER: &str = "mkdir /run/data; mariadbd --no-defaults --user=root --datadir=/run/data \
        --socket=/run/socket --skip-grant-tables --skip-name-resolve --innodb-log-file-size=8M \
        --loose-innodb-buffer-pool-size-max=128M --init-file=$DIR/config";

    let lab = Lab::build(&plan(2, "unicast", "drain_timeout: 2s", ""))?;
    let _mariadb = serve(&lab, lab.neighbour(), 3306, SETUP, SERVER)?;
    let _proxies = start_proxies(&lab, 3306)?;
    start_agent(&lab, 1)?;

    let client = format!("mariadb --no-defaults -h {} app", addr::VIP4);
    let script = format!("(echo 'begin; update t set n = 1;'; sleep 600) | {client}");
    let command = command_with_mounts(lab.clients(), lab.dir(), &[], &script)?;
    let _holder = Process::start(command, "mariadb", &lab.dir().join("holder.log"), false)?;

    let query = format!("{client} -e 'select n from t for update nowait'");
    let try_lock = || lab.clients().command("sh").args(["-c", &query]).output();
    lab.wait_until("the row to be locked", PATIENCE, || {
        Ok(String::from_utf8(try_lock()?.stderr)?.contains("Lock wait timeout"))
    })?;

    start_agent(&lab, 2)?;
    run(lab.host(1), &["drain", "--wait"])?;
    lab.wait_until("the lock to be released", PATIENCE, || {
        Ok(try_lock()?.status.success())
    })?;
    Ok(())
}

/// Switches a service over to h2 and back. Each time, its idle clients must be disconnected.
fn ensure_clients_follow(lab: &Lab, port: u16, request: &[u8], reply: &[u8]) -> Result<()> {
    lab.start_agents()?;
    lab.wait_settled()?;

    for target in ["h2", "h1"] {
        let mut clients = connect_all(lab, port, request, reply)?;
        run(lab.host(1), &["switchover", target])?;
        ensure_reset(&mut clients)?;
    }
    connect_all(lab, port, request, reply).map(drop)
}

#[test]
#[ignore = "needs root"]
fn nfs_clients_follow_a_switchover_and_back() -> Result<()> {
    const CONFIG: &str = "NFS_CORE_PARAM { Protocols = 4; Enable_NLM = false; \
        Enable_RQUOTA = false; Enable_UDP = false; }\nNFS_KRB5 { Active_krb5 = false; }\n\
        NFSV4 { Graceless = true; RecoveryRoot = /run/recovery; }\n";
    const SERVER: &str = "ganesha.nfsd -F -L STDERR -f $DIR/config -p /run/pid";

    // The NULL procedure of NFSv4 and its reply, each after a record mark (RFC 5531).
    let call = [0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0].map(u32::to_be_bytes);
    let reply = [0x8000_0018, 1, 1, 0, 0, 0, 0].map(u32::to_be_bytes);

    let documented = documented_service("nfs")?;
    let draining = documented.replace(", cut_connections: true", "");
    for (link, service) in [("unicast", documented), ("relay", draining)] {
        let lab = Lab::build(&plan(2, link, "drain_timeout: 2s", &service))?;
        let _servers = serve_on_hosts(&lab, 2049, CONFIG, SERVER)?;
        ensure_clients_follow(&lab, 2049, call.as_flattened(), reply.as_flattened())?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn mosquitto_clients_follow_a_switchover_at_once() -> Result<()> {
    // An MQTT 3.1.1 client without an ID, which may stay silent for an hour.
    const CONNECT: &[u8] = b"\x10\x0c\0\x04MQTT\x04\x02\x0e\x10\0\0";
    const ACCEPTED: &[u8] = b"\x20\x02\0\0";

    let lab = Lab::build(&plan(
        2,
        "unicast",
        "drain_timeout: 24h",
        &documented_service("mqtt")?,
    ))?;
    let config = "listener 1883\nallow_anonymous true\n";
    let _brokers = serve_on_hosts(&lab, 1883, config, "mosquitto -c $DIR/config")?;
    ensure_clients_follow(&lab, 1883, CONNECT, ACCEPTED)
}
