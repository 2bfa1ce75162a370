//! A JSON Schema of the config file, for completion and validation in editors.
//!
//! Keys, types, ranges and descriptions come from the parser's own tables. The schema accepts every
//! valid config but not only those: rules that relate several values, such as overlapping ports,
//! are left to `onemac check`.

use serde_json::{Map, Value, json};

use crate::keywords::Keyword;
use crate::read::{CHECK_TYPE_KEYS, CheckType};
use crate::schema::{self, Section, Type};

/// Returns the JSON Schema (draft 7, which editors support best) of the config file, as indented
/// JSON.
#[must_use]
pub fn json_schema() -> String {
    let mut root = object(&schema::TOP);
    root["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    root["title"] = json!("onemac cluster configuration");
    root["definitions"] = json!({ "check": check() });
    let services = &mut root["properties"]["services"];
    services["minItems"] = json!(0);
    services["items"]["if"] = json!({ "properties": { "name": { "enum": ["default"] } } });
    services["items"]["else"] = json!({ "required": ["ports"] });
    format!("{root:#}\n")
}

fn object(section: &Section) -> Value {
    let mut properties = Map::new();
    for key in section.keys {
        let (mut property, expected) = (value(&key.value), key.expected());
        let (first, rest) = expected.split_at_checked(1).unwrap_or(("", &expected));
        property["description"] = json!(format!("{}{rest}.", first.to_uppercase()));
        properties.insert(key.name.to_owned(), property);
    }
    let required: Vec<&str> = section
        .keys
        .iter()
        .filter(|key| key.required)
        .map(|key| key.name)
        .collect();
    json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false })
}

fn value(of: &Type) -> Value {
    // The parser takes any scalar as written, so `007` or `-0` is text even though an editor reads
    // it as a number.
    let scalar = ["string", "number", "boolean"];
    match of {
        Type::Text => json!({ "type": scalar }),
        Type::Label => json!({ "type": scalar, "pattern": "^[a-z0-9-]{1,32}$" }),
        Type::Boolean => json!({ "type": "boolean" }),
        Type::Integer(min, max) => json!({ "type": "integer", "minimum": min, "maximum": max }),
        Type::PowerOfTwo(min, max) => {
            json!({ "enum": (*min..=*max).filter(|n| n.is_power_of_two()).collect::<Vec<_>>() })
        }
        Type::Millis(..) => {
            json!({ "type": "string", "pattern": "^[0-9]+(\\.[0-9]+)?(ms|s|m|h)$" })
        }
        Type::Span => json!({ "type": "string", "pattern": "^[0-9]+(-[0-9]+)?$" }),
        Type::Keywords(words) => json!({ "enum": words() }),
        Type::List(entry, max) => {
            json!({ "type": "array", "items": value(entry), "minItems": 1, "maxItems": max })
        }
        Type::Mapping(section) => object(section),
        // Draft 7 ignores the siblings of `$ref`, so the reference is wrapped to keep the
        // description.
        Type::Check => json!({ "allOf": [{ "$ref": "#/definitions/check" }] }),
        Type::AnyOf(types) => json!({ "anyOf": types.iter().map(value).collect::<Vec<_>>() }),
    }
}

fn check() -> Value {
    let mut check = object(&schema::CHECK);
    let rules = CheckType::ALL.iter().map(|kind| {
        let foreign = CHECK_TYPE_KEYS
            .iter()
            .filter(|(_, types)| !types.contains(kind));
        let forbidden: Map<_, _> = foreign
            .map(|(key, _)| ((*key).to_owned(), json!(false)))
            .collect();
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
