//! Plays a scenario on both pairs side by side, and compares them after each event.

use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan, Rng, ensure_on_time, poll_until};

use super::config::{Config, MASTER_DOWN};
use super::differences::Situation;
use super::event::{self, Event};
use super::outcome::Outcome;
use super::pair::Pair;
use super::starvation::Starvation;
use crate::migration::Program;

/// How much two waits may differ by chance: a second each for the phase of the checks and of the
/// advertisements, one for the clients' timeouts, and one for starting the scripts.
const WAIT_TOLERANCE: Duration = Duration::from_secs(4);
/// How long two pairs that seem to have settled get to agree, in case a busy machine delays one.
const AGREEMENT: Duration = Duration::from_secs(15);

pub struct Scenario {
    pub config: Config,
    pub events: Vec<Event>,
}

/// The outcomes of one event.
struct Step {
    keepalived: Outcome,
    onemac: Outcome,
}

impl Scenario {
    pub fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let config = Config::draw(&mut rng);
        let events = event::draw(&mut rng, config.checks.len());
        Scenario { config, events }
    }

    /// Fails at the first difference that is not listed. Returns the config, the events and both
    /// histories as text, which an error has too.
    pub fn compare(&self) -> Result<String> {
        let mut history = Vec::new();
        let result = self.play(&mut history);

        let description = self.describe(&history);
        match result {
            Ok(()) => Ok(description),
            Err(error) => Err(error.context(description)),
        }
    }

    fn play(&self, history: &mut Vec<Step>) -> Result<()> {
        let labs = [Lab::build(&Plan::hosts(2))?, Lab::build(&Plan::hosts(2))?];
        let mut pairs = Pairs {
            keepalived: Pair::new(&labs[0], &self.config, Program::Keepalived)?,
            onemac: Pair::new(&labs[1], &self.config, Program::Onemac)?,
        };
        let mut situation = Situation {
            config: &self.config,
            event: self.events[0],
            hosts: Default::default(),
            last_answer: None,
        };

        let starvation = Starvation::watch();
        for &event in &self.events {
            situation.event = event;
            situation.hosts[event.host].apply(event.action);

            let agreed = pairs.play(&situation);
            let step = pairs.step(&situation)?;
            let allowance = situation.extra_wait() + pairs.onemac.startup() + starvation.take();
            let verdict = agreed.and_then(|()| step.ensure_similar_wait(allowance));

            situation.last_answer = step.keepalived.answer;
            history.push(step);
            verdict.with_context(|| format!("after {event}"))?;
        }
        Ok(())
    }

    fn describe(&self, history: &[Step]) -> String {
        let mut text = self.config.template(Path::new("DIR"));
        for (index, event) in self.events.iter().enumerate() {
            let _ = writeln!(text, "{event}");
            if let Some(Step { keepalived, onemac }) = history.get(index) {
                let _ = writeln!(
                    text,
                    "    keepalived: {keepalived}\n    onemac:     {onemac}"
                );
            }
        }
        text
    }
}

struct Pairs<'a> {
    keepalived: Pair<'a>,
    onemac: Pair<'a>,
}

impl Pairs<'_> {
    /// Plays an event, and waits until both pairs have settled in the same state.
    fn play(&mut self, situation: &Situation) -> Result<()> {
        self.keepalived.play(situation).context("keepalived")?;
        self.onemac.play(situation).context("onemac")?;

        let result = self.wait_for_agreement(situation);
        if let Err(error) = &result {
            // A stall that comes near the master down interval can cause a failover of its own.
            let stall = self.keepalived.clients.longest_stall();
            ensure_on_time!(
                stall < MASTER_DOWN / 2,
                "after a stall of {stall:.1?}: {error:#}"
            );
        }
        result
    }

    fn wait_for_agreement(&mut self, situation: &Situation) -> Result<()> {
        let mut first_settled = None;
        let mut verdict = Ok(());

        poll_until(PATIENCE, || {
            let keepalived = self.keepalived.ensure_settled(&situation.hosts);
            let onemac = self.onemac.ensure_settled(&situation.hosts);
            keepalived.context("keepalived has not settled")?;
            onemac.context("onemac has not settled")?;

            verdict = self.step(situation)?.ensure_agreement(situation);
            let settled = first_settled.get_or_insert_with(Instant::now);
            Ok(verdict.is_ok() || settled.elapsed() > AGREEMENT)
        })?;
        verdict
    }

    fn step(&self, situation: &Situation) -> Result<Step> {
        Ok(Step {
            keepalived: self.keepalived.outcome(&situation.hosts)?,
            onemac: self.onemac.outcome(&situation.hosts)?,
        })
    }
}

impl Step {
    fn ensure_agreement(&self, situation: &Situation) -> Result<()> {
        let Step { keepalived, onemac } = self;
        ensure!(keepalived.answer == onemac.answer, "the answers differ");

        for host in 0..2 {
            let (expected, found) = (&keepalived.interfaces[host], &onemac.interfaces[host]);
            ensure!(
                situation.are_interfaces_right(host, expected, found),
                "the interfaces with the VIP differ on h{}",
                host + 1
            );

            let (expected, found) = (&keepalived.runs[host], &onemac.runs[host]);
            ensure!(
                situation.are_runs_right(host, expected, found),
                "the scripts of h{} differ",
                host + 1
            );
        }
        Ok(())
    }

    fn ensure_similar_wait(&self, allowance: Duration) -> Result<()> {
        let limit = self.keepalived.wait + allowance + WAIT_TOLERANCE;
        ensure_on_time!(
            self.onemac.answer.is_none() || self.onemac.wait <= limit,
            "clients have waited for {:.1?}, and the limit is {limit:.1?}",
            self.onemac.wait
        );
        Ok(())
    }
}
