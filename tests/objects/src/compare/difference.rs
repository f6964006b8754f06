//! Finds the differences between two responses.

use std::sync::LazyLock;

use jiff::Timestamp;
use regex::Regex;
use serde_json::{Value, json};

use super::servers::Pair;

/// Text that each server chooses: UIDs, cluster IPs, the suffixes of generated names, tokens, ages.
#[expect(clippy::disallowed_methods, reason = "a constant")]
static CHOSEN: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|10\.96\.\d+\.\d+|(access|generated)-\w{5}|^eyJ.*|^\d+s$";
    Regex::new(pattern).expect("the pattern is valid")
});

/// A place at which two values differ.
pub(super) struct Difference<'a> {
    /// The JSON pointer.
    pub(super) pointer: String,
    pub(super) values: [Option<&'a Value>; 2],
}

/// The outermost places at which two values differ. Lists of different lengths differ as a whole.
pub(super) fn between<'a>(pointer: &str, values: [Option<&'a Value>; 2]) -> Vec<Difference<'a>> {
    match values {
        [a, b] if a == b => Vec::new(),
        [Some(Value::Object(a)), Some(Value::Object(b))] => {
            let keys = a.keys().chain(b.keys().filter(|key| !a.contains_key(*key)));
            let below =
                |key: &str| format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"));
            keys.flat_map(|key| between(&below(key), [a.get(key), b.get(key)]))
                .collect()
        }
        [Some(Value::Array(a)), Some(Value::Array(b))] if a.len() == b.len() => (0..a.len())
            .flat_map(|at| between(&format!("{pointer}/{at}"), [a.get(at), b.get(at)]))
            .collect(),
        _ => vec![Difference {
            pointer: pointer.to_owned(),
            values,
        }],
    }
}

/// One line for each difference, of the form `CASE => PLACE: SKEP, upstream UPSTREAM`. If the codes
/// differ, the only line has them and the messages.
pub(super) fn lines(case: &str, mut pair: Pair) -> Vec<String> {
    if pair[0]["code"] != pair[1]["code"] {
        let [ours, theirs] = pair.each_ref().map(|response| &response["code"]);
        let [our_text, their_text] = pair
            .each_ref()
            .map(|response| show(response["body"].get("message")));
        return vec![format!(
            "{case} => code: {ours}, upstream {theirs}: {our_text}, upstream {their_text}"
        )];
    }
    pair.iter_mut().for_each(|response| normalize("", response));
    let line = |Difference {
                    pointer,
                    values: [ours, theirs],
                }: Difference<'_>| {
        format!(
            "{case} => {pointer}: {}, upstream {}",
            show(ours),
            show(theirs)
        )
    };
    between("", pair.each_ref().map(Some))
        .into_iter()
        .map(line)
        .collect()
}

pub(super) fn show(value: Option<&Value>) -> String {
    value.map_or_else(
        || "absent".to_owned(),
        |value| format!("{:.400}", value.to_string()),
    )
}

/// Replaces what each server chooses, and turns lists whose order means nothing into maps.
fn normalize(field: &str, value: &mut Value) {
    let is_recent =
        |time: Timestamp| time.as_second().abs_diff(Timestamp::now().as_second()) < 2 * 86_400;
    let keys: &[&str] = match field {
        "managedFields" => &["manager", "operation", "subresource"],
        "causes" => &["field", "reason"],
        "resources" | "groups" | "columnDefinitions" => &["name"],
        _ => &[],
    };
    match value {
        Value::String(text)
            if !text.is_empty()
                && matches!(field, "resourceVersion" | "continue" | "description") =>
        {
            *text = "CHOSEN".to_owned();
        }
        Value::String(text) if text.parse().is_ok_and(is_recent) => {
            *text = format!("NOW in {} bytes", text.len());
        }
        Value::String(text) => *text = CHOSEN.replace_all(text, "CHOSEN").into_owned(),
        Value::Number(port)
            if field.ends_with("odePort")
                && port.as_u64().is_some_and(|port| port / 10_000 == 3) =>
        {
            *value = "CHOSEN".into();
        }
        Value::Array(items)
            if !keys.is_empty()
                && items
                    .iter()
                    .all(|item| keys.iter().any(|key| item[key].is_string())) =>
        {
            let key = |item: &Value| {
                keys.iter()
                    .filter_map(|key| item[key].as_str())
                    .collect::<Vec<_>>()
                    .join(" ")
            };
            let entry = |item: &Value| {
                (
                    key(item),
                    if field == "causes" {
                        json!(true)
                    } else {
                        item.clone()
                    },
                )
            };
            *value = items.iter().map(entry).collect();
            normalize("", value);
        }
        // Upstream lists a user's rules in random order.
        Value::Array(rules) if matches!(field, "resourceRules" | "nonResourceRules") => {
            rules.iter_mut().for_each(Value::sort_all_objects);
            rules.sort_by_cached_key(Value::to_string);
        }
        Value::Array(items) => items.iter_mut().for_each(|item| normalize("", item)),
        Value::Object(fields) => {
            // These messages quote Go's types and libraries.
            if fields
                .get("code")
                .and_then(Value::as_u64)
                .is_some_and(|code| matches!(code, 400 | 422 | 500))
            {
                fields.shift_remove("message");
            }
            fields
                .iter_mut()
                .for_each(|(key, value)| normalize(key, value));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_server_does_not_choose_differs() {
        let response = |version, ip, spec| {
            json!({
                "code": 200,
                "body": {"resourceVersion": version, "ip": ip, "spec": spec},
            })
        };
        let pair = [
            response("1", "10.96.0.7", json!({"a": [1]})),
            response("2", "10.96.3.1", json!({"a": [2], "b": {}})),
        ];
        assert_eq!(
            lines("get", pair),
            [
                "get => /body/spec/a/0: 1, upstream 2",
                "get => /body/spec/b: absent, upstream {}"
            ]
        );
    }
}
