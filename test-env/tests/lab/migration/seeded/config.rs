//! Draws a keepalived.conf. It avoids the settings for which the import reports a different
//! behaviour, because the scripted setups cover those.

use std::path::Path;
use std::time::Duration;

use onemac_test_env::{Rng, addr};

/// The longest that a backup waits for a silent master: three advertisements and the skew time.
pub const MASTER_DOWN: Duration = Duration::from_secs(4);

#[derive(Debug)]
pub struct Config {
    pub election: Election,
    /// The index of the host with the higher priority, if there is one.
    preferred: usize,
    is_unicast: bool,
    pub checks: Vec<Check>,
    pub notifiers: Vec<Notifier>,
    pub script_user: ScriptUser,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Election {
    /// The preferred host has `state MASTER`.
    MasterAndBackup,
    Preempt,
    PreemptDelay,
    NoPreempt,
    EqualPriorities,
}

/// A `vrrp_script` that runs every second.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    pub weight: i16,
    pub fall: usize,
    pub rise: usize,
}

/// A notify script.
#[derive(Clone, Copy, Debug)]
pub struct Notifier {
    pub keyword: &'static str,
    pub pace: Pace,
    /// The user that replaces `script_user`.
    user: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    Quick,
    Slow,
    Hung,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ScriptUser {
    Default,
    Root,
    Nobody,
    /// Only this group may read the scripts.
    NobodyWithGroup(&'static str),
}

impl Config {
    pub fn draw(rng: &mut Rng) -> Self {
        use Election::{EqualPriorities, MasterAndBackup, NoPreempt, Preempt, PreemptDelay};
        use ScriptUser::{Nobody, NobodyWithGroup, Root};

        let elections = [
            MasterAndBackup,
            MasterAndBackup,
            Preempt,
            Preempt,
            PreemptDelay,
            NoPreempt,
            NoPreempt,
            EqualPriorities,
        ];
        let election = pick(rng, &elections);
        let users = [ScriptUser::Default, Root, Nobody, NobodyWithGroup("daemon")];
        let checks = draw_checks(rng, election);

        Config {
            election,
            preferred: rng.below(2),
            is_unicast: pick(rng, &[false, true]),
            notifiers: draw_notifiers(rng, has_weight(&checks)),
            checks,
            script_user: pick(rng, &users),
        }
    }

    pub fn preempts(&self) -> bool {
        !matches!(
            self.election,
            Election::NoPreempt | Election::EqualPriorities
        )
    }

    pub fn preempt_delay(&self) -> Duration {
        match self.election {
            Election::PreemptDelay => Duration::from_secs(2),
            _ => Duration::ZERO,
        }
    }

    pub fn has_weight(&self) -> bool {
        has_weight(&self.checks)
    }

    /// Returns the template for [`write_config`](crate::migration::write_config).
    pub fn template(&self, script_dir: &Path) -> String {
        let dir = script_dir.display();
        let mut text = self.global_defs();

        for (index, Check { weight, fall, rise }) in self.checks.iter().enumerate() {
            let settings = [
                format!("script \"{dir}/check {index}\""),
                "interval 1".into(),
                // A busy machine must not make the check fail.
                "timeout 20".into(),
                format!("weight {weight}"),
                format!("fall {fall}"),
                format!("rise {rise}"),
            ];
            text += &block(&format!("vrrp_script check{index}"), &settings);
        }

        let mut settings = vec!["interface eth0".into(), "virtual_router_id 51".into()];
        settings.extend(self.election_settings());
        if self.is_unicast {
            settings.push("unicast_src_ip [[192.0.2.11|192.0.2.12]]".into());
            settings.push(block("unicast_peer", &["[[192.0.2.12|192.0.2.11]]".into()]));
        }
        if !self.checks.is_empty() {
            let names: Vec<String> = (0..self.checks.len())
                .map(|index| format!("check{index}"))
                .collect();
            settings.push(block("track_script", &names));
        }
        for notifier in &self.notifiers {
            let Notifier { keyword, pace, .. } = notifier;
            let user = notifier.user.unwrap_or_default();
            settings.push(format!("{keyword} \"{dir}/{keyword}\" {user} # {pace:?}"));
        }
        settings.push(block("virtual_ipaddress", &[format!("{}/24", addr::VIP4)]));

        text + &block("vrrp_instance web", &settings)
    }

    fn global_defs(&self) -> String {
        let user = match self.script_user {
            ScriptUser::Default => return String::new(),
            ScriptUser::Root => "script_user root".into(),
            ScriptUser::Nobody => "script_user nobody".into(),
            ScriptUser::NobodyWithGroup(group) => format!("script_user nobody {group}"),
        };
        block("global_defs", &[user, "enable_script_security".into()])
    }

    fn election_settings(&self) -> Vec<String> {
        let by_rank = |preferred: &str, other: &str| match self.preferred {
            0 => format!("[[{preferred}|{other}]]"),
            _ => format!("[[{other}|{preferred}]]"),
        };
        let backup = "state BACKUP".to_owned();
        let priority = format!("priority {}", by_rank("150", "100"));

        match self.election {
            Election::MasterAndBackup => {
                vec![format!("state {}", by_rank("MASTER", "BACKUP")), priority]
            }
            Election::Preempt => vec![backup, priority],
            Election::PreemptDelay => {
                let delay = format!("preempt_delay {}", self.preempt_delay().as_secs());
                vec![backup, priority, delay]
            }
            Election::NoPreempt => vec![backup, priority, "nopreempt".into()],
            Election::EqualPriorities => vec![backup, "priority 100".into()],
        }
    }
}

fn draw_checks(rng: &mut Rng, election: Election) -> Vec<Check> {
    // The import has notes for a weight without preemption or beside another check, and for a check
    // without a weight beside `preempt_delay`.
    let choices: &[&[i16]] = match election {
        Election::MasterAndBackup | Election::Preempt => &[&[], &[0], &[0, 0], &[-60], &[60]],
        Election::PreemptDelay => &[&[], &[-60], &[60]],
        Election::NoPreempt | Election::EqualPriorities => &[&[], &[0], &[0], &[0, 0]],
    };

    let weights = pick(rng, choices);
    let draw = |&weight| Check {
        weight,
        fall: pick(rng, &[1, 2]),
        rise: pick(rng, &[1, 2]),
    };
    weights.iter().map(draw).collect()
}

fn draw_notifiers(rng: &mut Rng, has_weight: bool) -> Vec<Notifier> {
    let choices: [&[&str]; 4] = [
        &["notify"],
        &["notify_master", "notify_backup"],
        &[
            "notify_master",
            "notify_backup",
            "notify_fault",
            "notify_stop",
        ],
        &["notify_master", "notify_fault", "notify_stop", "notify"],
    ];

    let mut keywords = pick(rng, &choices).to_vec();
    if has_weight {
        // keepalived would never run it, and the import has a note for that.
        keywords.retain(|keyword| *keyword != "notify_fault");
    }

    let draw = |keyword| Notifier {
        keyword,
        pace: pick(rng, &[Pace::Quick, Pace::Slow, Pace::Hung]),
        user: pick(rng, &[None, None, None, Some("root")]),
    };
    keywords.into_iter().map(draw).collect()
}

fn has_weight(checks: &[Check]) -> bool {
    checks.iter().any(|check| check.weight != 0)
}

fn block(head: &str, settings: &[String]) -> String {
    let lines = settings.iter().flat_map(|setting| setting.lines());
    let body: String = lines.flat_map(|line| ["    ", line, "\n"]).collect();
    format!("{head} {{\n{body}}}\n")
}

pub fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len())]
}
