//! Takes screenshots of `onemac top` in a real terminal and of the status page in a real browser,
//! on one host of a cluster that is driven through its possible states.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Browser, Host, Lab, PATIENCE, Plan, Terminal};
use serde_json::json;

const PAGE: &str = "http://127.0.0.1:9946/";

/// A script that returns the age of the page's latest host-down event, or null if there is none.
const DOWN_EVENT_AGE: &str = "(() => {
    const gone = [...document.querySelectorAll('.events li')].find((it) => it.textContent.includes('h2 is down'));
    return gone ? Date.now() - Date.parse(gone.querySelector('time').dateTime) : null;
})()";

/// The terminal and browser views of a lab, as seen from its first host.
struct Screenshots<'a> {
    lab: &'a Lab,
    browser: Browser,
    top: Terminal,
    /// Directory in which the screenshots are saved for manual review.
    kept: PathBuf,
}

impl<'a> Screenshots<'a> {
    fn open(lab: &'a Lab) -> Result<Self> {
        let here = lab.host(1);
        let program = here.binary_path()?;
        let mut top = here
            .netns()
            .command(program.to_str().context("a strange path")?);
        top.args(["top", "--run-dir"]).arg(here.run_dir());
        let kept = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("pictures");
        fs::create_dir_all(&kept)?;
        let browser = Browser::open(here.netns(), lab.dir(), PAGE)?;
        Ok(Screenshots {
            lab,
            browser,
            top: Terminal::run(&top, lab.dir())?,
            kept,
        })
    }

    /// Waits until the terminal and the page show the expected text, then saves a screenshot of
    /// each.
    fn show(
        &mut self,
        state: &str,
        in_both: &[&str],
        on_page: &[&str],
        in_top: &[&str],
    ) -> Result<()> {
        let mut screen = String::new();
        self.lab
            .wait_until(&format!("top to show: {state}"), PATIENCE, || {
                screen = self.top.text()?;
                has(&screen, &[in_both, in_top].concat())
            })?;
        self.lab
            .wait_until(&format!("the page to show: {state}"), PATIENCE, || {
                has(&self.browser.text()?, &[in_both, on_page].concat())
            })?;
        let name = state.replace(' ', "-");
        fs::write(self.kept.join(format!("{name}.txt")), screen)?;
        let picture = self.kept.join(format!("{name}.png"));
        self.browser.screenshot(&picture)?;
        let bytes = fs::read(&picture)?;
        ensure!(
            bytes.starts_with(b"\x89PNG") && bytes.len() > 20_000,
            "an empty picture: {} bytes",
            bytes.len()
        );
        Ok(())
    }

    fn expect_healthy(&mut self) -> Result<()> {
        self.lab.wait_settled()?;
        let words = ["OK: clients go to h1, h2 and h3", "h2 ● active", "default"];
        self.show("healthy", &[], &words, &["no warnings", "h2 active"])
    }
}

/// Starts a cluster of `hosts` hosts with the status page enabled.
fn with_page(hosts: u8) -> Result<Lab> {
    let mut plan = Plan::hosts(hosts);
    plan.config.more = "metrics: { listen: \"127.0.0.1:9946\" }\n".to_owned();
    let lab = Lab::build(&plan)?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

/// Checks that the text contains all the given strings, ignoring line breaks.
fn has(text: &str, words: &[&str]) -> Result<bool> {
    let flat = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let missing: Vec<_> = words
        .iter()
        .filter(|words| !flat.contains(**words))
        .collect();
    ensure!(missing.is_empty(), "{missing:?} is missing in\n{text}");
    Ok(true)
}

/// Kills an agent, lets `files` change its files, and starts it again.
fn start_with(host: &Host, files: impl FnOnce() -> Result<()>) -> Result<()> {
    host.kill_agent();
    files()?;
    // Clear the run directory, as a reboot would, so that there is no incarnation to resume.
    fs::remove_dir_all(host.run_dir())?;
    fs::create_dir_all(host.run_dir())?;
    host.start_agent()
}

#[test]
#[ignore = "needs root"]
fn top_and_status_page_show_cluster_state() -> Result<()> {
    let lab = with_page(3)?;
    let mut pictures = Screenshots::open(&lab)?;
    let (here, second) = (lab.host(1), lab.host(2));
    pictures.expect_healthy()?;

    let clients = Prober::new(lab.clients(), 20, 0).watch(Duration::from_millis(500))?;
    pictures.show("traffic", &[], &["packets/s peak"], &["PEAK (UTC)"])?;
    clients.stop()?;

    let died = Instant::now();
    second.power_off()?;
    let mut late = None;
    lab.wait_until("the page to follow a death", PATIENCE, || {
        late = pictures.browser.evaluate(DOWN_EVENT_AGE)?.as_f64();
        Ok(late.is_some())
    })?;
    let late = late.context("no event")? / 1000.0;
    eprintln!(
        "a host's death is on the page after {:.2} s, {late:.2} s after the agent knew it",
        died.elapsed().as_secs_f64()
    );
    pictures.show(
        "one dead",
        &["h2 is down: no heartbeat for"],
        &["WARNING: clients go to h1 and h3", "h2 ✕ down"],
        &["h2 down"],
    )?;
    second.power_on()?;
    pictures.expect_healthy()?;

    // Issue the command with the key bindings of `top`.
    pictures.top.press(&["End", "d"])?;
    lab.wait_until("the question", PATIENCE, || {
        has(&pictures.top.text()?, &["y/n Drain h3?"])
    })?;
    pictures.top.press(&["y"])?;
    pictures.show(
        "one draining",
        &[],
        &["h3 ▼ drained", "h1 50 %", "h2 50 %", "h3 0 %"],
        &["h3 drained", "h3 is drained and"],
    )?;
    pictures.top.press(&["r", "y"])?;
    pictures.expect_healthy()?;

    // Block all frames from other machines to this host.
    let rules = format!(
        "add table netdev deaf; add chain netdev deaf out {{ type filter hook egress device {} \
         priority 0; policy drop; }}",
        here.port()
    );
    lab.switch().netns().run("nft", &[&rules])?;
    pictures.show(
        "one deaf",
        &["eth0 has received no traffic from any other machine"],
        &[],
        &[],
    )?;
    lab.switch()
        .netns()
        .run("nft", &["delete table netdev deaf"])?;
    pictures.expect_healthy()?;

    lab.switch().partition(&["h1"], &["h2", "h3"], "")?;
    pictures.show(
        "split",
        &["h2, h3 are down", "the network is partitioned"],
        &["CRITICAL: "],
        &[],
    )?;
    lab.switch().heal_partition()?;
    pictures.expect_healthy()?;

    show_misconfigured_host(&lab, &mut pictures)?;

    pictures.top.press(&["q"])?;
    lab.wait_until("top to end", PATIENCE, || Ok(pictures.top.text().is_err()))?;
    Ok(())
}

fn show_misconfigured_host(lab: &Lab, pictures: &mut Screenshots) -> Result<()> {
    let config = lab.config();
    let here = lab.host(1);
    let third = lab.host(3);

    start_with(third, || third.write_secret(&"5a".repeat(32), 0o600))?;
    pictures.show(
        "wrong secret",
        &["messages from h3 fail authentication"],
        &[],
        &[],
    )?;
    start_with(third, || {
        fs::copy(
            here.dir().join("secret.key"),
            third.dir().join("secret.key"),
        )?;
        let mut other = config.clone();
        other.hosts[0].weight = 7;
        third.write_config(&other)
    })?;
    pictures.show(
        "another definition",
        &["h3 is running with a different configuration"],
        &[],
        &[],
    )?;
    start_with(third, || third.write_config(config))?;
    pictures.expect_healthy()?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn page_is_responsive_self_contained_and_has_dark_mode() -> Result<()> {
    let lab = with_page(2)?;
    let mut browser = Browser::open(lab.host(1).netns(), lab.dir(), PAGE)?;
    // The text appears before the styles are applied, so also wait for the page to finish loading.
    lab.wait_until("the page", PATIENCE, || {
        Ok(has(&browser.text()?, &["OK: clients go to"])?
            && browser.evaluate("document.readyState")? == "complete")
    })?;
    let paper = "getComputedStyle(document.body).backgroundColor";
    let day = browser.evaluate(paper)?;
    let dark = json!({ "features": [{ "name": "prefers-color-scheme", "value": "dark" }] });
    browser.request("Emulation.setEmulatedMedia", &dark)?;
    ensure!(
        browser.evaluate(paper)? != day,
        "the page is {day} at night too"
    );
    let phone = json!({ "width": 360, "height": 740, "deviceScaleFactor": 2, "mobile": true });
    browser.request("Emulation.setDeviceMetricsOverride", &phone)?;
    let width = browser.evaluate("document.documentElement.scrollWidth")?;
    ensure!(
        width.as_f64() <= Some(360.0),
        "the page is {width} wide on a phone"
    );
    browser.screenshot(&PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("phone.png"))?;
    let elsewhere = "performance.getEntriesByType('resource').map((it) => it.name).filter((it) => \
                     !it.startsWith(location.origin))";
    let asked = browser.evaluate(elsewhere)?;
    ensure!(asked == json!([]), "the page asks elsewhere: {asked}");
    Ok(())
}
