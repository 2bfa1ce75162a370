//! Tests the monitoring features: events, the `on_event` command, metrics and the status page.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::{Host, Lab, Netns, PATIENCE, Plan, addr, has_warning, run};
use serde_json::Value;

/// Starts a lab with additional lines in its configuration. `DIR` in those lines is replaced with
/// the lab's directory.
fn lab(hosts: u8, more: &str) -> Result<Lab> {
    let lab = Lab::build(&Plan::hosts(hosts).lease("3s"))?;
    let mut config = lab.config().clone();
    config.more = more.replace("DIR", &lab.dir().display().to_string());
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

/// A running `onemac events --follow --json` process, which is killed on drop.
struct Follower {
    program: Child,
    lines: Receiver<Value>,
    received: Vec<Value>,
}

impl Follower {
    fn start(host: &Host) -> Result<Self> {
        let program = host.binary_path()?;
        let mut command = host
            .netns()
            .command(program.to_str().context("a strange path")?);
        command
            .args(["events", "--follow", "--json", "--run-dir"])
            .arg(host.run_dir());
        let mut program = command.stdout(Stdio::piped()).spawn()?;
        let (heard, lines) = channel();
        let out = program.stdout.take().context("no pipe")?;
        std::thread::spawn(move || {
            let lines = BufReader::new(out).lines().map_while(Result::ok);
            let mut events = lines.filter_map(|line| serde_json::from_str(&line).ok());
            events.all(|event| heard.send(event).is_ok())
        });
        Ok(Follower {
            program,
            lines,
            received: Vec::new(),
        })
    }

    /// Returns how many events of this kind have been received for the given host.
    fn count(&mut self, kind: &str, host: &str) -> usize {
        self.received.extend(self.lines.try_iter());
        self.received
            .iter()
            .filter(|event| event["kind"] == kind && event["host"] == host)
            .count()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.program.kill();
        let _ = self.program.wait();
    }
}

fn events(host: &Host) -> Result<Vec<Value>> {
    let ended = host.onemac(&["events", "--json"])?;
    ensure!(ended.code == 0, "{}", ended.stderr);
    ended
        .stdout
        .lines()
        .map(|line| Ok(serde_json::from_str(line)?))
        .collect()
}

#[test]
#[ignore = "needs root"]
fn events_are_delivered_once_to_each_consumer() -> Result<()> {
    let lab = lab(3, "on_event: [/bin/sh, -c, \"cat >> DIR/told\"]\n")?;
    let (here, other) = (lab.host(1), lab.host(2));
    let mut follower = Follower::start(here)?;
    let wait = |follower: &mut Follower, kind: &str, host: &str| {
        lab.wait_until(&format!("{kind} of {host}"), PATIENCE, || {
            Ok(follower.count(kind, host) > 0)
        })
    };
    here.onemac(&["drain", "--host", "h3"])?;
    wait(&mut follower, "operator", "h3")?;
    here.onemac(&["resume", "--host", "h3"])?;
    lab.wait_settled()?;
    other.kill_agent();
    wait(&mut follower, "host_gone", "h2")?;
    wait(&mut follower, "slices_moved", "h1")?;
    other.start_agent()?;
    lab.wait_settled()?;
    wait(&mut follower, "host_alive", "h2")?;

    // Restart the agent. The follower must keep running, and no event may be lost.
    let before = events(here)?;
    here.onemac(&["restart"])?;
    wait(&mut follower, "restarted", "h1")?;
    let after = events(here)?;
    ensure!(after.starts_with(&before), "{before:?} {after:?}");
    let ids: Vec<u64> = after
        .iter()
        .filter_map(|event| event["id"].as_u64())
        .collect();
    ensure!(
        ids.len() == after.len() && ids.is_sorted_by(|a, b| a < b),
        "{ids:?}"
    );
    let gone = |events: &[Value]| {
        events
            .iter()
            .filter(|event| event["kind"] == "host_gone")
            .count()
    };
    ensure!(
        (follower.count("host_gone", "h2"), gone(&after)) == (1, 1),
        "{after:?}"
    );
    let text = here.onemac(&["events"])?.stdout;
    ensure!(
        text.lines()
            .any(|line| line.contains("! h2") && line.contains("h2 is down")),
        "{text}"
    );

    // Both surviving hosts have run the `on_event` command.
    lab.wait_until("the command to have got both", PATIENCE, || {
        let told = fs::read_to_string(lab.dir().join("told"))?;
        let told: Vec<Value> = told
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect();
        let by = |host: &str| {
            told.iter()
                .any(|e| e["kind"] == "host_gone" && e["reporter"] == host)
        };
        Ok(by("h1") && by("h3"))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn misbehaving_event_command_is_harmless_and_reported() -> Result<()> {
    // The command forks, floods its output and never reads its input.
    let lab = lab(
        2,
        "on_event: [/bin/sh, -c, \"sleep 1000 & yes & exec yes\"]\n",
    )?;
    let here = lab.host(1);
    let before = here.incarnation()?;
    for weight in 1..=20 {
        here.onemac(&["weight", "h2", &weight.to_string()])?;
    }
    let fails = |status: &Value| {
        let warnings = status["warnings"].as_array().into_iter().flatten();
        warnings
            .filter_map(|w| w["what"].as_str())
            .any(|what| what.contains("`on_event` command is failing: wrote more"))
    };
    lab.wait_until("a warning", PATIENCE, || Ok(fails(&here.status()?)))?;
    lab.wait_settled()?;
    ensure!(
        here.incarnation()? == before,
        "the lease was lost: {}",
        here.agent_log(30)
    );
    Ok(())
}

/// Fetches a path from the metrics listener and returns the response, including its headers.
fn get(from: &Netns, host: impl Into<std::net::IpAddr>, path: &str) -> Result<String> {
    let url = format!("http://{}{path}", SocketAddr::new(host.into(), 9946));
    from.run(
        "curl",
        &[
            "--silent",
            "--show-error",
            "--include",
            "--max-time",
            "15",
            &url,
        ],
    )
}

/// Opens more stalled connections than the listener can hold at once. The first half send an
/// incomplete request, and the second half request the page but never read it.
fn open_stalled_connections(at: &Host, readers: usize) -> Result<Vec<TcpStream>> {
    let one = |i: usize| -> Result<TcpStream> {
        let mut stream = TcpStream::connect((at.v4(), 9946))?;
        // The listener may already have closed the connection, which is fine.
        let _ = stream.write_all(if i >= readers / 2 {
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
        } else {
            b"GET / HT"
        });
        Ok(stream)
    };
    at.netns().within(|| (0..readers).map(one).collect())
}

#[test]
#[ignore = "needs root"]
fn http_clients_do_not_delay_lease_renewal() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
    let (here, other) = (lab.host(1), lab.host(2));
    let mut config = lab.config().clone();
    config.more = "metrics: { listen: \"0.0.0.0:9946\" }\n".to_owned();
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))?;
    // Another process holds the port on one host. This must affect only that host's metrics.
    let taken = other
        .netns()
        .within(|| Ok(TcpListener::bind("0.0.0.0:9946")?))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let warns = |host: &Host| Ok(has_warning(&host.status()?, "metrics-unavailable"));
    lab.wait_until("a warning", PATIENCE, || warns(other))?;
    drop(taken);
    lab.wait_until("metrics where the port was taken", PATIENCE, || {
        Ok(get(other.netns(), other.v4(), "/metrics").is_ok() && !warns(other)?)
    })?;

    let before = here.status()?;
    let hanging = open_stalled_connections(here, 200)?;
    let metrics = get(lab.neighbour(), here.v4(), "/metrics")?;
    for line in [
        "HTTP/1.1 200",
        "onemac_packets_total{cluster=\"lab\",service=\"default\",outcome=\"rejected\"} ",
        "onemac_host_alive{cluster=\"lab\",host=\"h2\"} 1",
        "onemac_slices{cluster=\"lab\",service=\"default\",state=\"accepted\"} 512",
    ] {
        ensure!(
            metrics.lines().any(|it| it.starts_with(line)),
            "no {line} in\n{metrics}"
        );
    }
    // A busy machine may cause a transient warning.
    lab.wait_until(
        "the page of a cluster in which all is well",
        PATIENCE,
        || {
            let page = get(lab.neighbour(), here.v4(), "/")?;
            let parts = [
                "<b>h2</b> <span class=\"\">● active",
                "OK: clients go to",
                "<td>h1<td>50 %",
                "<td>h2<td>50 %",
            ];
            Ok(parts.iter().all(|part| page.contains(part)))
        },
    )?;
    ensure_json_is_read_only_and_not_on_the_vip(&lab, here)?;

    // Keep the connections stalled for longer than both the connection timeout and the lease.
    let renewals = |status: &Value| {
        status["counters"]["renewals"]
            .as_u64()
            .context("no renewals")
    };
    let from = renewals(&before)?;
    lab.wait_until(
        "a hundred renewals beside hanging readers",
        PATIENCE,
        || Ok(renewals(&here.status()?)? > from + 100),
    )?;
    drop(hanging);
    let after = here.status()?;
    ensure!(
        after["incarnation"] == before["incarnation"],
        "the lease was lost: {}",
        here.agent_log(30)
    );

    ensure_promtool_accepts_metrics(&lab, here)?;
    Ok(())
}

fn ensure_json_is_read_only_and_not_on_the_vip(lab: &Lab, here: &Host) -> Result<()> {
    let body = |answer: String| {
        answer
            .split_once("\r\n\r\n")
            .map(|(_, body)| body.to_owned())
            .context("no body")
    };
    let status: Value =
        serde_json::from_str(&body(get(here.netns(), here.v4(), "/status.json")?)?)?;
    ensure!(
        status["host"] == "h1" && status["hosts"][1]["name"] == "h2",
        "{status}"
    );
    let told: Value = serde_json::from_str(&body(get(here.netns(), here.v4(), "/events.json")?)?)?;
    ensure!(told[0]["kind"] == "started", "{told}");
    ensure!(get(here.netns(), here.v4(), "/reload")?.starts_with("HTTP/1.1 404"));
    let post = [
        "--silent",
        "--include",
        "--data",
        "x",
        &format!("http://{}:9946/status.json", here.v4()),
    ];
    ensure!(
        here.netns().run("curl", &post)?.starts_with("HTTP/1.1 405"),
        "something can be posted"
    );
    // The status page must not be reachable through the VIP.
    ensure!(
        get(lab.clients(), addr::VIP4, "/").is_err(),
        "the page is served at a shared address"
    );
    Ok(())
}

fn ensure_promtool_accepts_metrics(lab: &Lab, here: &Host) -> Result<()> {
    let said = here.onemac(&["metrics"])?.stdout;
    let file = lab.dir().join("metrics");
    fs::write(&file, said)?;
    run(
        "sh",
        &[
            "-c",
            &format!("promtool check metrics < {}", file.display()),
        ],
    )?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn example_alert_rules_pass_their_tests() -> Result<()> {
    let rules = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../examples/prometheus/onemac.rules.yml"
    );
    let [fire, stay_quiet] =
        ["test", "week"].map(|name| rules.replace(".rules.", &format!(".{name}.")));
    run("promtool", &["test", "rules", &fire, &stay_quiet])?;
    // Every alert must have a test in which it fires.
    let tests = fs::read_to_string(&fire)?;
    for alert in fs::read_to_string(rules)?
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        let fires = format!("alertname: {alert}\n        exp_alerts:");
        ensure!(tests.contains(&fires), "no test lets {alert} fire");
    }
    Ok(())
}

/// Prometheus must be able to parse each query, and every metric in it must be one that an agent
/// exports, possibly only with real servers.
#[test]
#[ignore = "needs root"]
fn dashboard_uses_only_existing_metrics() -> Result<()> {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let dashboard: Value = serde_json::from_str(&fs::read_to_string(format!(
        "{root}/examples/grafana/onemac.json"
    ))?)?;
    let page = fs::read_to_string(format!("{root}/docs/reference/metrics.md"))?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    let queries: Vec<String> = targets
        .filter_map(|target| Some(target["expr"].as_str()?.replace("$cluster", "ns-ams")))
        .collect();
    ensure!(
        queries.len() >= panels.len() && panels.len() > 5,
        "{} queries",
        queries.len()
    );
    for name in queries
        .iter()
        .flat_map(|query| query.split(|c: char| !c.is_alphanumeric() && c != '_'))
    {
        let exists = !name.starts_with("onemac_") || page.contains(&format!("| `{name}` |"));
        ensure!(exists, "no metric is called {name}");
    }
    let rules = queries.iter().map(|query| {
        format!(
            "      - {{ record: x, expr: {} }}\n",
            Value::from(query.as_str())
        )
    });
    let file = std::env::temp_dir().join(format!("onemac-dashboard-{}.yml", std::process::id()));
    fs::write(
        &file,
        format!(
            "groups:\n  - name: dashboard\n    rules:\n{}",
            rules.collect::<String>()
        ),
    )?;
    let checked = run(
        "promtool",
        &["check", "rules", "--lint=none", &file.display().to_string()],
    );
    fs::remove_file(&file)?;
    checked.map(drop)
}

/// Continuously scraping sixteen hosts must not make any lease expire. The test prints the other
/// effects of scraping.
#[test]
#[ignore = "needs root"]
fn scraping_sixteen_hosts_does_not_affect_leases() -> Result<()> {
    retry_on_disturbance(scrape_sixteen_hosts)
}

fn scrape_sixteen_hosts() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(16).lease("4s"))?;
    let mut config = lab.config().clone();
    config.more = "metrics: { listen: \"0.0.0.0:9946\" }\n".to_owned();
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let urls: Vec<String> = lab
        .hosts()
        .iter()
        .map(|host| format!("http://{}:9946/metrics", host.v4()))
        .collect();
    let scrape = || {
        let ask = ["--silent", "--show-error", "--fail", "--max-time", "15"].into_iter();
        lab.neighbour().run(
            "curl",
            &ask.chain(urls.iter().map(String::as_str))
                .collect::<Vec<_>>(),
        )
    };
    /// Sums a metric over all hosts.
    fn sum(text: &str, name: &str) -> f64 {
        let values = text
            .lines()
            .filter_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        values.sum()
    }
    let renewals = |text: &str| sum(text, "onemac_lease_renewals_total ");
    let rate = |scrapes: u32| -> Result<(f64, f64)> {
        let (before, from) = (scrape()?, Instant::now());
        for _ in 0..scrapes {
            std::thread::sleep(Duration::from_millis(500));
            scrape()?;
        }
        std::thread::sleep(Duration::from_secs(10).saturating_sub(from.elapsed()));
        let after = scrape()?;
        onemac_test_env::ensure_on_time!(
            sum(&after, "onemac_lease_lapses_total ") == 0.0,
            "a lease has lapsed"
        );
        let renewed = (renewals(&after) - renewals(&before)) / from.elapsed().as_secs_f64() / 16.0;
        Ok((
            renewed,
            sum(&after, "onemac_lease_remaining_seconds ") / 16.0,
        ))
    };
    let ((calm, left), (scraped, left_scraped)) = (rate(0)?, rate(16)?);
    eprintln!(
        "renewals a second: {calm:.2}, scraped twice a second {scraped:.2}; left of 4 s: \
         {left:.2}, {left_scraped:.2}"
    );
    Ok(())
}
