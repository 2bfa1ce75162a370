//! A case is a site with a configuration, and an edit of that configuration. It is written as
//! `link=relay a.track=sessions -> a.ports=list`.

mod config_file;
#[cfg(test)]
mod coverage;
mod draw;
mod factors;
mod service_entry;
mod setup;

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, ensure};

pub use self::draw::Density;
use self::factors::{Choices, FACTORS, Scope};
pub use self::setup::Setup;

#[derive(Clone)]
pub struct Case {
    /// Where the case came from, such as "dense seed 7".
    pub origin: String,
    pub before: Setup,
    pub after: Setup,
}

impl Case {
    pub fn setups(&self) -> [&Setup; 2] {
        [&self.before, &self.after]
    }

    /// Returns the factors that are not plain, before or after the edit.
    pub fn chosen_factors(&self) -> Vec<&'static str> {
        let chosen = FACTORS.iter().filter(|factor| {
            let is_plain = |setup: &Setup| setup.choices.is(&factor.name, factor.values[0]);
            !is_plain(&self.before) || !is_plain(&self.after)
        });
        chosen.map(|factor| factor.name.as_str()).collect()
    }

    /// Sets a factor both before and after the edit.
    pub fn with(&self, factor: &str, value: &str) -> Result<Self> {
        Self::new(
            self.before.choices.with(factor, value)?,
            self.after.choices.with(factor, value)?,
        )
    }

    /// Makes these factors plain.
    pub fn without(&self, factors: &[&str]) -> Result<Self> {
        let plain = Choices::plain();
        let mut before = self.before.choices.clone();
        let mut after = self.after.choices.clone();

        for factor in factors {
            before = before.with(factor, plain.get(factor))?;
            after = after.with(factor, plain.get(factor))?;
        }
        Self::new(before, after)
    }

    pub fn config_files(&self) -> String {
        if self.before.text == self.after.text {
            return self.before.text.clone();
        }
        format!(
            "{}--- # after the edit\n{}",
            self.before.text, self.after.text
        )
    }

    fn new(before: Choices, after: Choices) -> Result<Self> {
        for factor in after.differences(&before) {
            ensure!(
                factor.scope == Scope::Editable,
                "an edit cannot change `{}`; put it before `->`",
                factor.name
            );
        }

        Ok(Self {
            origin: "case".to_owned(),
            before: Setup::new(before)?,
            after: Setup::new(after)?,
        })
    }
}

impl FromStr for Case {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (start, edit) = text.split_once("->").unwrap_or((text, ""));
        let before = Choices::plain().with_words(start)?;
        let after = before.with_words(edit)?;
        Self::new(before, after)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.before.choices.words_from(&Choices::plain()))?;

        let edit = self.after.choices.words_from(&self.before.choices);
        if !edit.is_empty() {
            write!(out, " -> {edit}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_case_gives_the_same_configurations() {
        let drawn = Case::draw(1, Density::Dense).unwrap();
        let parsed: Case = drawn.to_string().parse().unwrap();
        assert_eq!(parsed.config_files(), drawn.config_files());
    }
}
