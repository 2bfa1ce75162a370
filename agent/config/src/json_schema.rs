//! A JSON Schema of the config file, for completion and validation in editors.
//!
//! Keys, descriptions and keywords come from the parser's own tables. The schema accepts every valid config but not only those:
//! rules that relate several values, such as overlapping ports, are left to `onemac check`.

use serde_json::{Map, Value, json};

use crate::keywords::{
    Affinity, AllFailed, Engine, Flag, Keyword, Link, Method, Mode, Partition, Portless, Protocol, Rcode,
    RecordType, Role, Scheduler, Track, TunnelType, Xdp,
};
use crate::limits::{
    MAX_HOSTS, MAX_PORTS, MAX_ROLE_HOOKS, MAX_SERVERS, MAX_SERVICES, MAX_SLICES, MAX_TRACKED_INTERFACES,
    MAX_VIPS, MAX_WEIGHT, MIN_SLICES,
};
use crate::read::{CHECK_TYPE_KEYS, CheckType};
use crate::schema::{self, Section};

/// Returns the JSON Schema (draft 7, which editors support best) of the config file, as indented JSON.
#[must_use]
pub fn json_schema() -> String {
    let mut root = object(&schema::TOP, top);
    root["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    root["title"] = json!("onemac cluster configuration");
    root["definitions"] = json!({ "check": check() });
    format!("{root:#}\n")
}

/// The schema of a section. `value` gives the schema of each key's value, or `None` for free text.
fn object(section: &Section, value: impl Fn(&str) -> Option<Value>) -> Value {
    let mut properties = Map::new();
    for key in section.keys {
        let mut property = value(key.name).unwrap_or_else(text);
        let (first, rest) = key.expected.split_at_checked(1).unwrap_or(("", key.expected));
        property["description"] = json!(format!("{}{rest}.", first.to_uppercase()));
        properties.insert(key.name.to_owned(), property);
    }
    let required: Vec<&str> = section.keys.iter().filter(|key| key.required).map(|key| key.name).collect();
    json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false })
}

fn top(key: &str) -> Option<Value> {
    Some(match key {
        "cluster" => matching(LABEL),
        "vips" => list(text(), 1, MAX_VIPS),
        "link" => keyword::<Link>(),
        "slices" => {
            json!({ "enum": (MIN_SLICES..=MAX_SLICES).filter(|n| n.is_power_of_two()).collect::<Vec<_>>() })
        }
        "affinity" => keyword::<Affinity>(),
        "partition" => keyword::<Partition>(),
        "router" => boolean(),
        "timing" => object(&schema::TIMING, |_| Some(duration())),
        "hosts" => list(object(&schema::HOST, host), 1, MAX_HOSTS),
        "metrics" => object(&schema::METRICS, |_| None),
        "sync" => object(&schema::SYNC, |key| (key == "id").then(|| integer(1, u8::MAX))),
        "ipvs_timeouts" => object(&schema::IPVS_TIMEOUTS, |_| Some(duration())),
        "xdp" => keyword::<Xdp>(),
        "on_event" => command(),
        "services" => {
            let mut service = object(&schema::SERVICE, service);
            service["if"] = json!({ "properties": { "name": { "enum": ["default"] } } });
            service["else"] = json!({ "required": ["ports"] });
            list(service, 0, MAX_SERVICES)
        }
        _ => return None,
    })
}

fn host(key: &str) -> Option<Value> {
    match key {
        "weight" => Some(integer(0, MAX_WEIGHT)),
        "accept_apply" => Some(boolean()),
        _ => None,
    }
}

fn service(key: &str) -> Option<Value> {
    Some(match key {
        "name" | "follows" => matching(LABEL),
        "ports" => list(json!({ "anyOf": [port(), range()] }), 1, MAX_PORTS),
        "protocols" => {
            let words = [words::<Protocol>(), words::<Portless>()].concat();
            list(json!({ "enum": words }), 1, words.len())
        }
        "mode" => keyword::<Mode>(),
        "hosts" => list(json!({ "anyOf": [text(), object(&schema::SERVICE_HOST, host)] }), 1, MAX_HOSTS),
        "preempt" | "cut_connections" => boolean(),
        "preempt_delay" => duration(),
        "affinity" => keyword::<Affinity>(),
        "track" => keyword::<Track>(),
        "vips" => list(text(), 1, MAX_VIPS),
        "all_failed" => keyword::<AllFailed>(),
        "track_interfaces" => list(text(), 1, MAX_TRACKED_INTERFACES),
        "role_hooks" => list(object(&schema::ROLE_HOOK, role_hook), 1, MAX_ROLE_HOOKS),
        "check" => json!({ "anyOf": [check_reference(), list(check_reference(), 1, 16)] }),
        "backends" => object(&schema::BACKENDS, backends),
        _ => return None,
    })
}

fn role_hook(key: &str) -> Option<Value> {
    Some(match key {
        "when" => list(keyword::<Role>(), 1, Role::ALL.len()),
        "command" => command(),
        "timeout" => duration(),
        "repeat" => boolean(),
        _ => return None,
    })
}

fn check() -> Value {
    let mut check = object(&schema::CHECK, |key| {
        Some(match key {
            "type" => keyword::<CheckType>(),
            "port" => port(),
            "status" => {
                let one = json!({ "anyOf": [integer(100, 599_u16), range()] });
                json!({ "anyOf": [one, list(one.clone(), 1, 16)] })
            }
            "record" => keyword::<RecordType>(),
            "rcode" => keyword::<Rcode>(),
            "verify" | "feedback" | "role" | "active_only" => boolean(),
            "command" => command(),
            "interval" | "timeout" | "start_period" => duration(),
            "fall" | "rise" => integer(1, 100_u8),
            _ => return None,
        })
    });
    let rules = CheckType::ALL.iter().map(|kind| {
        let foreign = CHECK_TYPE_KEYS.iter().filter(|(_, types)| !types.contains(kind));
        let forbidden: Map<_, _> = foreign.map(|(key, _)| ((*key).to_owned(), json!(false))).collect();
        let required = match kind {
            CheckType::Dns => &["query"][..],
            CheckType::Exec => &["command"],
            _ => &[],
        };
        json!({
            "if": { "properties": { "type": { "enum": [kind.as_str()] } }, "required": ["type"] },
            "then": { "properties": forbidden, "required": required },
        })
    });
    check["allOf"] = rules.collect();
    check
}

/// Draft 7 ignores the siblings of `$ref`, so the reference is wrapped to keep the description.
fn check_reference() -> Value {
    json!({ "allOf": [{ "$ref": "#/definitions/check" }] })
}

fn backends(key: &str) -> Option<Value> {
    Some(match key {
        "method" => keyword::<Method>(),
        "tunnel" => {
            object(&schema::TUNNEL, |key| Some(if key == "type" { keyword::<TunnelType>() } else { port() }))
        }
        "engine" => keyword::<Engine>(),
        "scheduler" => keyword::<Scheduler>(),
        "flags" => list(keyword::<Flag>(), 1, Flag::ALL.len()),
        "persistence" | "slow_start" => duration(),
        "fwmark" => integer(1, u32::MAX),
        "gateway" => object(&schema::GATEWAY, |_| None),
        "snat" | "inhibit_on_failure" => boolean(),
        "quorum" => {
            let by_weight = object(&schema::QUORUM, |key| {
                Some(json!({ "type": "integer", "minimum": u8::from(key == "weight") }))
            });
            json!({ "anyOf": [{ "type": "integer", "minimum": 1, "maximum": MAX_SERVERS }, by_weight] })
        }
        "sorry" => object(&schema::SORRY, server),
        "servers" => list(object(&schema::SERVER, server), 1, MAX_SERVERS),
        "check" => check_reference(),
        _ => return None,
    })
}

fn server(key: &str) -> Option<Value> {
    Some(match key {
        "port" => port(),
        "weight" => integer(0, u16::MAX),
        "u_threshold" | "l_threshold" => integer(0, i32::MAX),
        "check" => check_reference(),
        _ => return None,
    })
}

/// The name of a cluster or a service.
const LABEL: &str = "^[a-z0-9-]{1,32}$";

/// The parser takes any scalar as written, so `007` or `-0` is text even though an editor reads it as a number.
fn text() -> Value {
    json!({ "type": ["string", "number", "boolean"] })
}

fn matching(pattern: &str) -> Value {
    let mut text = text();
    text["pattern"] = json!(pattern);
    text
}

fn duration() -> Value {
    json!({ "type": "string", "pattern": "^[0-9]+(\\.[0-9]+)?(ms|s|m|h)$" })
}

fn range() -> Value {
    json!({ "type": "string", "pattern": "^[0-9]+(-[0-9]+)?$" })
}

fn boolean() -> Value {
    json!({ "type": "boolean" })
}

fn integer(minimum: u8, maximum: impl Into<i64>) -> Value {
    json!({ "type": "integer", "minimum": minimum, "maximum": maximum.into() })
}

fn port() -> Value {
    integer(1, u16::MAX)
}

fn command() -> Value {
    list(text(), 1, 64)
}

fn list(items: Value, min_items: usize, max_items: usize) -> Value {
    json!({ "type": "array", "items": items, "minItems": min_items, "maxItems": max_items })
}

fn keyword<W: Keyword>() -> Value {
    json!({ "enum": words::<W>() })
}

fn words<W: Keyword>() -> Vec<&'static str> {
    W::ALL.iter().map(|word| word.as_str()).collect()
}
