//! A JSON Schema of the config file, for completion and validation in editors.
//!
//! Keys, types, ranges and descriptions come from the parser's own tables. The schema accepts every
//! valid config but not only those: rules that relate several values, such as overlapping ports,
//! are left to `onemac check`.

use serde_json::{Map, Value, json};

use crate::check_type::{CheckType, TYPE_SPECIFIC_KEYS};
use crate::keywords::Keyword;
use crate::schema::{self, Section, Type};

/// Returns the JSON Schema (draft 7, which editors support best) of the config file, as indented
/// JSON.
#[must_use]
pub fn json_schema() -> String {
    let mut root = object(&schema::TOP);
    root["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    root["title"] = json!("onemac cluster configuration");
    root["definitions"] = json!({ "check": check() });

    root["properties"]["vips"]["minItems"] = json!(0);
    root["if"] = json!({
        "required": ["services"],
        "properties": { "services": { "contains": { "required": ["addresses"] } } },
    });
    root["else"] = json!({ "required": ["vips"], "properties": { "vips": { "minItems": 1 } } });

    let services = &mut root["properties"]["services"];
    services["minItems"] = json!(0);
    services["items"]["if"] = json!({ "properties": { "name": { "enum": ["default"] } } });
    services["items"]["else"] = json!({ "required": ["ports"] });

    format!("{root:#}\n")
}

fn object(section: &Section) -> Value {
    let mut properties = Map::new();
    for key in section.keys {
        let mut property = value(&key.value);
        property["description"] = json!(as_sentence(&key.expected()));
        properties.insert(key.name.to_owned(), property);
    }

    let required: Vec<&str> = section
        .keys
        .iter()
        .filter(|key| key.required)
        .map(|key| key.name)
        .collect();
    json!({
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": false,
    })
}

fn as_sentence(phrase: &str) -> String {
    let (first, rest) = phrase.split_at_checked(1).unwrap_or(("", phrase));
    format!("{}{rest}.", first.to_uppercase())
}

fn value(declared: &Type) -> Value {
    // The parser takes any scalar as written, so `007` or `-0` is text even though an editor reads
    // it as a number.
    let scalar = ["string", "number", "boolean"];

    match declared {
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
    check["allOf"] = CheckType::ALL.iter().map(check_type_rule).collect();
    check
}

/// Returns the rule that says which keys a type of check forbids and requires.
fn check_type_rule(kind: &CheckType) -> Value {
    let foreign = TYPE_SPECIFIC_KEYS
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
}
