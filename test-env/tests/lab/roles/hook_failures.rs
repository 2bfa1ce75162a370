//! Tests what happens when a role hook fails, or the thread that runs it.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, Plan, warning_says};

use super::{PATIENCE, PORT, run, wait_for_clients};

fn plan(command: &str) -> Plan {
    let mut plan = Plan::hosts(2);
    plan.config.more += &format!(
        "services: [{{ name: db, ports: [{PORT}], mode: single, role_hooks: [{{ when: [active, \
         standby], command: [{command}] }}] }}]\n"
    );
    plan
}

#[test]
#[ignore = "needs root"]
fn failed_hook_is_named_without_its_variables() -> Result<()> {
    let lab = Lab::start(&plan("/usr/bin/env, PASSWORD=made-up-4711, /bin/false"))?;
    let host = lab.host(1);
    lab.wait_until("the hook to fail", PATIENCE, || {
        Ok(run(host, &["status"])?.contains("failed: /bin/false: "))
    })?;

    let config = host.config_path().display().to_string();
    for text in [
        run(host, &["status", "--json"])?,
        run(host, &["events"])?,
        host.onemac(&["doctor", &config])?.stdout,
        host.agent_log(1000),
    ] {
        ensure!(
            text.contains("/bin/false") && !text.contains("made-up"),
            "{text}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn wrapper_does_not_reveal_the_arguments_of_a_command_without_commas() -> Result<()> {
    let lab = Lab::start(&plan("/usr/bin/timeout, '5', /bin/false -pmade-up-4711"))?;
    let host = lab.host(1);
    lab.wait_until("the hook to fail", PATIENCE, || {
        Ok(warning_says(
            &host.status()?,
            "role-hook-failed",
            "/bin/false",
        ))
    })?;

    for text in [
        run(host, &["status"])?,
        run(host, &["events"])?,
        host.agent_log(1000),
    ] {
        ensure!(!text.contains("made-up"), "{text}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn each_hook_without_commas_is_reported_without_its_arguments() -> Result<()> {
    let service = |name, port| {
        format!(
            "{{ name: {name}, ports: [{port}], mode: single, role_hooks: [{{ when: [active, \
             standby], command: [/bin/false -pmade-up-4711] }}] }}"
        )
    };
    let mut plan = Plan::hosts(2);
    plan.config.more += &format!("services: [{}, {}]\n", service("db", 1), service("web", 2));
    let lab = Lab::start(&plan)?;
    let host = lab.host(1);

    for service in ["db", "web"] {
        lab.wait_until("the hook to be reported", PATIENCE, || {
            let mut events = host.events()?.into_iter();
            let words = format!("service {service} failed: /bin/false: ");
            Ok(warning_says(&host.status()?, "role-hook-failed", &words)
                && events.any(|it| it["code"] == "role-hook-failed" && it["service"] == service))
        })?;
    }

    let config = host.config_path().display().to_string();
    let report = host.run_dir().join("report.txt");
    run(host, &["report", &report.display().to_string()])?;
    for text in [
        run(host, &["status", "--json"])?,
        run(host, &["events"])?,
        host.onemac(&["doctor", &config])?.stdout,
        host.agent_log(1000),
        std::fs::read_to_string(report)?,
    ] {
        ensure!(
            text.contains("commas") && !text.contains("made-up"),
            "{text}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn panic_ends_the_agent_and_repeated_crashes_back_off() -> Result<()> {
    let lab = Lab::build(&plan("/bin/true"))?;
    let h1 = lab.host(1);
    let _server = lab.host(2).start_server(PORT)?;
    lab.host(2).start_agent()?;

    for _ in 0..3 {
        h1.start_agent_with_panics(&["role-hooks"])?;
        let exit = h1.wait_agent_exit(PATIENCE)?;
        let log = h1.agent_log(20);
        ensure!(exit.code() == Some(1), "{exit}: {log}");
        ensure!(log.contains("`role-hooks` has crashed"), "{log}");
    }

    h1.start_agent()?;
    lab.wait_until("h1 to delay its start", PATIENCE, || {
        Ok(h1.agent_log(2).contains("crashed repeatedly"))
    })?;
    wait_for_clients(&lab, "h2")?;

    lab.wait_settled()?;
    ensure!(run(h1, &["events"])?.contains("after a crash"));
    Ok(())
}
