//! Turns a seed into a case. The config parser decides which combinations are valid.

use anyhow::Result;
use onemac_test_env::Rng;

use super::factors::{Choices, FACTORS, Factor, Scope};
use super::{Case, Setup};

#[derive(Clone, Copy)]
pub enum Density {
    /// Three to six choices and an edit of one factor, as in real use.
    Small,
    /// About half of all factors and an edit of four, which finds more.
    Dense,
}

impl Case {
    pub fn draw(seed: u64, density: Density) -> Result<Self> {
        let rng = &mut Rng::new(seed);
        let plain = Setup::new(Choices::plain())?;

        let (name, mut before, edits) = match density {
            Density::Small => ("small", change_a_few(plain, rng), 1),
            Density::Dense => ("dense", change_half(plain, rng), 4),
        };

        let mut after = before.clone();
        for _ in 0..edits {
            after = change_one(&after, &[Scope::Editable], rng);
        }

        // Otherwise most edits would add something.
        if rng.below(2) == 0 {
            std::mem::swap(&mut before, &mut after);
        }

        let origin = format!("{name} seed {seed}");
        Ok(Self {
            origin,
            before,
            after,
        })
    }
}

fn change_a_few(mut setup: Setup, rng: &mut Rng) -> Setup {
    for _ in 0..3 + rng.below(4) {
        setup = change_one(&setup, &[Scope::Site, Scope::Editable], rng);
    }
    setup
}

fn change_half(mut setup: Setup, rng: &mut Rng) -> Setup {
    for factor in FACTORS
        .iter()
        .filter(|factor| factor.scope != Scope::Scenario)
    {
        if rng.below(2) == 0 {
            let value = factor.values[1 + rng.below(factor.values.len() - 1)];
            setup = try_change(&setup, factor, value).unwrap_or(setup);
        }
    }
    setup
}

fn change_one(setup: &Setup, scopes: &[Scope], rng: &mut Rng) -> Setup {
    let candidates: Vec<(&Factor, &str)> = FACTORS
        .iter()
        .filter(|factor| scopes.contains(&factor.scope))
        .flat_map(|factor| factor.values.iter().map(move |value| (factor, *value)))
        .collect();

    loop {
        let (factor, value) = candidates[rng.below(candidates.len())];
        if let Some(changed) = try_change(setup, factor, value) {
            return changed;
        }
    }
}

/// Returns `None` if the change is invalid or has no effect.
fn try_change(setup: &Setup, factor: &Factor, value: &str) -> Option<Setup> {
    if setup.choices.is(&factor.name, value) {
        return None;
    }

    let choices = setup.choices.with(&factor.name, value).ok()?;
    let changed = Setup::new(choices).ok()?;
    let has_effect = factor.scope == Scope::Site || changed.text != setup.text;
    has_effect.then_some(changed)
}
