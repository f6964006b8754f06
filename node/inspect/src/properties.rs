//! The properties of a Service's row, which JSON has beside its fixed fields.

use std::collections::BTreeMap;

use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

/// Takes the texts among the unknown fields. A later version may add fields of other types.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    fields: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let fields = BTreeMap::<String, Value>::deserialize(fields)?;
    let texts = fields.into_iter().filter_map(|(name, value)| match value {
        Value::String(text) => Some((name, text)),
        _ => None,
    });
    Ok(texts.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::v1;

    #[test]
    fn properties_are_fields_of_the_row_and_other_unknown_fields_are_ignored() {
        let row: v1::Service =
            serde_json::from_value(json!({"port": 80, "color": "blue", "later": [1]})).unwrap();
        assert_eq!(row.properties, [("color".into(), "blue".into())].into());

        let written = serde_json::to_value(row).unwrap();
        assert_eq!(
            (&written["port"], &written["color"]),
            (&json!(80), &json!("blue"))
        );
    }
}
