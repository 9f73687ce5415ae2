//! Checks JSON against the part of JSON Schema that the description uses.
//!
//! It is stricter than the standard in one way: a field that the schema does not name is a fault.

use serde_json::Value;

/// Follows a `$ref`, if there is one.
pub fn resolve<'a>(document: &'a Value, item: &'a Value) -> &'a Value {
    let Some(reference) = item["$ref"].as_str() else { return item };
    document.pointer(&reference[1..]).unwrap_or_else(|| panic!("there is no {reference}"))
}

/// Returns the first way in which a value departs from a schema.
pub fn check(document: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let schema = resolve(document, schema);
    if let Some(choices) = schema["anyOf"].as_array() {
        let fits = choices.iter().any(|choice| check(document, choice, value).is_ok());
        return fits.then_some(()).ok_or(format!("{value} fits no choice"));
    }
    let types = schema["type"].as_array().cloned().unwrap_or(vec![schema["type"].clone()]);
    if !types.iter().any(|name| has_type(value, name)) {
        return Err(format!("{value} is no {}", schema["type"]));
    }
    if schema["enum"].as_array().is_some_and(|allowed| !allowed.contains(value)) {
        return Err(format!("{value} is not in {}", schema["enum"]));
    }
    for name in schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        value.get(name).ok_or(format!("{value} lacks {name}"))?;
    }
    for item in value.as_array().into_iter().flatten() {
        check(document, &schema["items"], item)?;
    }
    let Some(properties) = schema["properties"].as_object() else { return Ok(()) };
    value.as_object().into_iter().flatten().try_for_each(|(name, field)| {
        let property = properties.get(name).ok_or(format!("{name} is not described"))?;
        check(document, property, field).map_err(|why| format!("{name}: {why}"))
    })
}

fn has_type(value: &Value, name: &Value) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

#[test]
fn every_kind_of_departure_is_found() {
    use serde_json::json;
    let document = json!({"list": {"type": "array", "items": {"type": "integer", "enum": [1]}}});
    let schema =
        json!({"type": "object", "required": ["a"], "properties": {"a": {"$ref": "#/list"}}});
    assert_eq!(check(&document, &schema, &json!({"a": [1]})), Ok(()));
    for wrong in [json!({}), json!({"a": [2]}), json!({"a": 1}), json!({"a": [], "b": 1})] {
        assert!(check(&document, &schema, &wrong).is_err(), "{wrong}");
    }
}
