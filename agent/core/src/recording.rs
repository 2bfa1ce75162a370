//! Converts the inputs in recordings of releases up to 0.4.0, which passed a report's [`Details`]
//! to the core in three parts.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Deserializer};

use crate::layout::Layout;
use crate::node::Input;
use crate::report::Details;

/// The parts that have been read so far in one run of an agent.
#[derive(Debug, Default)]
pub struct Upgrade(BTreeMap<String, Layout>);

impl Upgrade {
    /// Returns today's form of an input that host `me` has recorded.
    pub fn convert(&mut self, me: &str, input: Input) -> Input {
        match input {
            Input::RetiredV9Fields(host, v9) if host == me => Input::Generation(v9.generation),
            Input::RetiredV8Fields(host, v8) => self.update(host, |layout| layout.v8 = v8),
            Input::RetiredV9Fields(host, v9) => self.update(host, |layout| layout.v9 = v9),
            Input::RetiredGrade(host, grade) => self.update(host, |layout| layout.grade = grade),
            input => input,
        }
    }

    fn update(&mut self, host: String, change: impl FnOnce(&mut Layout)) -> Input {
        let layout = self
            .0
            .entry(host.clone())
            .or_insert_with(|| Details::UNKNOWN.into());
        change(layout);

        Input::Details {
            host,
            details: Box::new(layout.clone().into()),
        }
    }
}

/// Reads a field that was appended to [`Details`] later. The details are the last part of a
/// recording's entry, so an older entry simply ends before the field.
pub(crate) fn appended<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grade::Grade;

    #[test]
    fn three_old_inputs_add_up_to_the_details() {
        let grade = Grade {
            is_held_down: true,
            ..Grade::default()
        };
        let details = Details {
            protocol: 10,
            config_keys: [4].into(),
            grade,
            ..Details::UNKNOWN
        };
        let (Layout { v8, v9, .. }, mut upgrade) = (details.clone().into(), Upgrade::default());
        upgrade.convert("a", Input::RetiredV8Fields("b".into(), v8));
        upgrade.convert("a", Input::RetiredGrade("b".into(), grade));
        let last = upgrade.convert("a", Input::RetiredV9Fields("b".into(), v9));
        assert_eq!(
            last,
            Input::Details {
                host: "b".into(),
                details: Box::new(details)
            }
        );
        assert_eq!(
            upgrade.convert("a", Input::RetiredV9Fields("a".into(), v9)),
            Input::Generation(None)
        );
    }
}
