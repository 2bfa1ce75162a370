//! A minimal validator for the config's JSON Schema. It supports only the keywords that the schema
//! uses, and panics on any other.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

static SCHEMA: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(&onemac_config::json_schema()).unwrap());

/// Reads YAML 1.2 as an editor does.
pub fn to_json(yaml: &str) -> Value {
    serde_yaml::from_str_with_options(yaml, serde_yaml::options! { strict_booleans: true }).unwrap()
}

pub fn accepts(config: &Value) -> bool {
    is_valid(&SCHEMA, config)
}

fn is_valid(schema: &Value, value: &Value) -> bool {
    let Some(rules) = schema.as_object() else {
        return schema.as_bool().unwrap();
    };
    let (object, array) = (value.as_object(), value.as_array());
    rules.iter().all(|(keyword, rule)| {
        let mut each = rule
            .as_array()
            .map_or(std::slice::from_ref(rule), Vec::as_slice)
            .iter();
        match keyword.as_str() {
            "$schema" | "title" | "description" | "definitions" | "then" | "else" => true,
            "$ref" => is_valid(SCHEMA.pointer(&rule.as_str().unwrap()[1..]).unwrap(), value),
            "allOf" => each.all(|schema| is_valid(schema, value)),
            "anyOf" => each.any(|schema| is_valid(schema, value)),
            "if" => rules
                .get(if is_valid(rule, value) {
                    "then"
                } else {
                    "else"
                })
                .is_none_or(|next| is_valid(next, value)),
            "type" => each.any(|name| has_type(value, name.as_str().unwrap())),
            "enum" => each.any(|allowed| allowed == value),
            "pattern" => value
                .as_str()
                .is_none_or(|text| matches(rule.as_str().unwrap(), text)),
            "minimum" => value
                .as_i64()
                .is_none_or(|number| Some(number) >= rule.as_i64()),
            "maximum" => value
                .as_i64()
                .is_none_or(|number| Some(number) <= rule.as_i64()),
            "items" => array.into_iter().flatten().all(|item| is_valid(rule, item)),
            "contains" => array.is_none_or(|items| items.iter().any(|item| is_valid(rule, item))),
            "minItems" => array.is_none_or(|items| Some(items.len() as u64) >= rule.as_u64()),
            "maxItems" => array.is_none_or(|items| Some(items.len() as u64) <= rule.as_u64()),
            "required" => object
                .is_none_or(|object| each.all(|key| object.contains_key(key.as_str().unwrap()))),
            "properties" => object
                .into_iter()
                .flatten()
                .all(|(key, it)| rule.get(key).is_none_or(|schema| is_valid(schema, it))),
            "additionalProperties" => object
                .into_iter()
                .flatten()
                .all(|(key, it)| schema["properties"].get(key).is_some() || is_valid(rule, it)),
            other => panic!("the validator does not know the keyword {other}"),
        }
    })
}

fn has_type(value: &Value, name: &str) -> bool {
    match name {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "boolean" => value.is_boolean(),
        "number" => value.is_number(),
        "integer" => value.is_i64(),
        other => panic!("the validator does not know the type {other}"),
    }
}

fn matches(pattern: &str, text: &str) -> bool {
    thread_local!(static COMPILED: RefCell<HashMap<String, Regex>> = RefCell::default());
    COMPILED.with_borrow_mut(|all| {
        all.entry(pattern.to_owned())
            .or_insert_with(|| Regex::new(pattern).unwrap())
            .is_match(text)
    })
}
