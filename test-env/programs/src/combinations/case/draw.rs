//! Turns a seed into a case. The config parser decides which combinations are valid.

use anyhow::Result;
use onemac_test_env::Rng;

use super::factors::{Choices, FACTORS, Factor, Scope};
use super::{Case, Setup};

/// The plainest case without `vips`.
const WITHOUT_VIPS: &str = "form=addresses link=relay a.mode=single";
/// One of this many consecutive seeds starts from that case.
const WITHOUT_VIPS_STRIDE: u64 = 8;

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
        let plain = plain_setup(seed)?;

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

fn plain_setup(seed: u64) -> Result<Setup> {
    let mut choices = Choices::plain();
    if seed.is_multiple_of(WITHOUT_VIPS_STRIDE) {
        choices = choices.with_words(WITHOUT_VIPS)?;
    }
    Setup::new(choices)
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
        .filter(|factor| matches!(factor.scope, Scope::Site | Scope::Editable))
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
