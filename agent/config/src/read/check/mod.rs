//! Parses the keys common to all health checks. CheckType-specific keys are parsed in `kind.rs`.

pub(super) mod kind;

use std::time::Duration;

use crate::check_type::CheckType;
use crate::duration;
use crate::fields::Fields;
use crate::keywords::Keyword;
use crate::model::{Check, CheckKind, CheckRole};
use crate::problem::Sink;
use crate::read::read_each;
use crate::schema;
use crate::slot::Slot;
use crate::tree::Value;

/// What a check belongs to, which determines whether it must specify a port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckOwner {
    /// A service with ports. The first port is checked by default.
    Service,
    /// The service `default`, which has no ports.
    DefaultService,
    /// Real servers. Each server's own port is checked by default.
    Servers,
}

const DEFAULT: Check = Check::new(CheckKind::Tcp);

/// Reads a service's `check`, which is one check or a list of them.
pub(super) fn read_all(slot: &Slot<'_>, owner: CheckOwner, sink: &mut Sink) -> Option<Vec<Check>> {
    one_or_more(
        slot,
        "a mapping with at least `type`",
        |slot, sink| read(slot, owner, sink),
        sink,
    )
}

/// Reads one value or a list of them. `expected` describes an entry of the list.
fn one_or_more<T>(
    slot: &Slot<'_>,
    expected: &'static str,
    read: impl Fn(&Slot<'_>, &mut Sink) -> Option<T>,
    sink: &mut Sink,
) -> Option<Vec<T>> {
    if !matches!(slot.node.value, Value::List(_)) {
        return read(slot, sink).map(|value| vec![value]);
    }
    let entries = slot.list(expected, sink)?;
    read_each(&entries, read, sink)
}

/// Reads one check.
///
/// `Some` does not mean that it is valid: some errors are only reported to `sink`.
pub(super) fn read(slot: &Slot<'_>, owner: CheckOwner, sink: &mut Sink) -> Option<Check> {
    // A bare type name, as in `check: tcp`, is an error with its own suggestion.
    if let Value::Scalar { text, .. } = &slot.node.value
        && CheckType::ALL.iter().any(|kind| kind.as_str() == text)
    {
        slot.report_invalid_text(sink, text)
            .did_you_mean(format_args!("{{ type: {text} }}"));
        return None;
    }

    // A key with an error yields `None`. All keys are read before that is acted on, so that every
    // error is reported.
    let check = Fields::open(slot, &schema::CHECK, sink)?;
    let check_type = check.required("type", |slot| slot.keyword::<CheckType>(sink));

    let port = check.optional("port", |slot| slot.port(sink));
    let needs_port = check_type.is_none_or(CheckType::has_port);
    let is_port_given = check.get("port").is_some();
    if owner == CheckOwner::DefaultService && !is_port_given && needs_port {
        sink.report(check.at, "the key `port` is missing under `check`")
            .expected("the port to check, because the service `default` has no `ports`");
    }

    let interval = check.duration_or("interval", DEFAULT.interval, sink);
    let healthy_interval = check.optional("healthy_interval", |slot| {
        healthy_interval(slot, interval, sink)
    });
    // The default timeout is at most the interval.
    let default_timeout = DEFAULT.timeout.min(interval.unwrap_or(DEFAULT.timeout));
    let timeout = check.duration_or("timeout", default_timeout, sink);
    let fall = check.number_or("fall", DEFAULT.fall, sink);
    let rise = check.number_or("rise", DEFAULT.rise, sink);

    let feedback = check.read_or("feedback", false, |slot| feedback(slot, owner, sink));
    let role = check.read_or("role", None, |slot| role(slot, owner, sink));
    let active_only = check.read_or("active_only", false, |slot| {
        active_only(slot, owner, role.flatten(), sink)
    });
    let start_period = check.read_or("start_period", DEFAULT.start_period, |slot| {
        if active_only == Some(false) {
            slot.conflict(sink, "has no effect without `active_only: true`")
                .hint("add `active_only: true`, or remove `start_period`");
        }
        slot.duration(sink)
    });

    let kind = kind::read(&check, check_type, sink);
    Some(Check {
        kind: kind?,
        port: port?,
        interval: interval?,
        healthy_interval: healthy_interval?,
        timeout: timeout?,
        fall: fall?,
        rise: rise?,
        feedback: feedback?,
        role: role?,
        active_only: active_only?,
        start_period: start_period?,
    })
}

fn healthy_interval(
    slot: &Slot<'_>,
    interval: Option<Duration>,
    sink: &mut Sink,
) -> Option<Duration> {
    let healthy_interval = slot.duration(sink)?;

    if let Some(interval) = interval
        && healthy_interval < interval
    {
        let interval = duration::print(interval);
        slot.conflict(
            sink,
            format_args!("is shorter than `interval` ({interval})"),
        )
        .hint("raise `healthy_interval`, or lower `interval`");
        return None;
    }
    Some(healthy_interval)
}

fn feedback(slot: &Slot<'_>, owner: CheckOwner, sink: &mut Sink) -> Option<bool> {
    let feedback = slot.boolean(sink)?;
    if feedback && owner != CheckOwner::Servers {
        slot.conflict(sink, "only applies to real servers")
            .hint("move the check under `backends`, or remove `feedback`");
    }
    Some(feedback)
}

fn role(slot: &Slot<'_>, owner: CheckOwner, sink: &mut Sink) -> Option<Option<CheckRole>> {
    let role = match &slot.node.value {
        Value::Scalar { text, .. } if text == CheckRole::MANAGED => Some(CheckRole::Managed),
        Value::Scalar { text, .. } if text == CheckRole::REPLICA => Some(CheckRole::Replica),
        _ => slot.boolean(sink)?.then_some(CheckRole::Primary),
    };

    if role.is_some() && owner != CheckOwner::Service {
        slot.conflict(sink, "only applies to the check of a service with `ports`")
            .hint("move the check to such a service, or remove `role`");
        return None;
    }
    Some(role)
}

fn active_only(
    slot: &Slot<'_>,
    owner: CheckOwner,
    role: Option<CheckRole>,
    sink: &mut Sink,
) -> Option<bool> {
    let is_on = slot.boolean(sink)?;

    if is_on && owner == CheckOwner::Servers {
        slot.conflict(sink, "does not apply to real servers")
            .hint("remove `active_only`");
        return None;
    }
    if is_on && role.is_some() {
        slot.conflict(
            sink,
            "cannot be combined with `role`, which must run on a standby to make it active",
        )
        .hint("remove one of the two keys, or list two checks");
        return None;
    }
    Some(is_on)
}
