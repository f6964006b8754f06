//! Query parameters: the list, create, update, patch and delete options of `meta/v1`.
//! Values are converted as in `k8s.io/apimachinery/pkg/runtime/conversion.go`.

#![deny(clippy::indexing_slicing, clippy::string_slice)]

use std::collections::HashMap;
use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use skep_kubernetes::duration;
use skep_registry::{FieldError, FieldErrorKind, FieldSelector};

use crate::response::status::ApiError;

/// The decoded parameters. If a parameter is repeated, the first one wins, as upstream, unless it
/// is a list.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    first: HashMap<String, String>,
    /// The parameters in [`LISTS`], in order.
    lists: Vec<(String, String)>,
    /// The kind of the options that a write has, for errors.
    options_kind: &'static str,
}

/// Parameters that may be repeated.
const LISTS: [&str; 4] = ["dryRun", "command", "ports", "exclude"];

/// How unknown and duplicate fields are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldValidation {
    Ignore,
    Warn,
    Strict,
}

/// `resourceVersionMatch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VersionMatch {
    NotOlderThan,
    Exact,
}

/// The options of a list or watch.
#[derive(Clone, Debug, Default)]
pub(crate) struct ListOptions {
    pub label_selector: String,
    pub field_selector: String,
    pub limit: usize,
    pub continue_token: String,
    /// `None` if absent. `Some(0)` means any version.
    pub resource_version: Option<u64>,
    pub version_match: Option<VersionMatch>,
    pub watch: bool,
    pub bookmarks: bool,
    pub send_initial_events: Option<bool>,
    pub timeout_seconds: Option<u64>,
}

/// The maximum length of a field manager's name in bytes.
pub(crate) const FIELD_MANAGER_LEN_MAX: usize = 128;

impl Query {
    pub(crate) fn parse(query: Option<&str>) -> Self {
        let mut parsed = Self::default();
        for pair in query
            .unwrap_or_default()
            .split('&')
            .filter(|p| !p.is_empty())
        {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let key = decode(key);
            let value = decode(value);
            if LISTS.contains(&key.as_str()) {
                parsed.lists.push((key.clone(), value.clone()));
            }
            parsed.first.entry(key).or_insert(value);
        }
        parsed
    }

    /// The same parameters as the options of a request with this method.
    pub(crate) fn for_method(self, method: &Method) -> Self {
        let options_kind = match method.as_str() {
            "POST" => "CreateOptions",
            "PUT" => "UpdateOptions",
            "PATCH" => "PatchOptions",
            "DELETE" => "DeleteOptions",
            _ => "GetOptions",
        };
        Self {
            options_kind,
            ..self
        }
    }

    /// A parameter's value, which may be empty.
    pub(crate) fn given(&self, key: &str) -> Option<&str> {
        self.first.get(key).map(String::as_str)
    }

    /// A parameter's value, unless it is empty.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.given(key).filter(|v| !v.is_empty())
    }

    /// The values of a list parameter.
    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        self.lists
            .iter()
            .filter(move |(it, _)| it == key)
            .map(|(_, value)| value.as_str())
    }

    /// The name in a field selector that selects a single object.
    pub(crate) fn selected_name(&self) -> Option<String> {
        let selector = FieldSelector::parse(self.get("fieldSelector")?).ok()?;
        selector
            .exact("metadata.name")
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
    }

    /// `0` and `false` in any case are false. All other values are true, also the empty one.
    pub(crate) fn boolean(&self, key: &str) -> Option<bool> {
        self.given(key)
            .map(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }

    /// A boolean that is false by default.
    pub(crate) fn flag(&self, key: &str) -> bool {
        self.boolean(key).unwrap_or(false)
    }

    /// `?verbose`, which needs no value.
    pub(crate) fn verbose(&self) -> bool {
        self.first.contains_key("verbose")
    }

    pub(crate) fn integer(&self, key: &str) -> Result<Option<i64>, ApiError> {
        let Some(text) = self.given(key) else {
            return Ok(None);
        };
        text.parse().map(Some).map_err(|_| {
            ApiError::bad_request(format!(
                "strconv.ParseInt: parsing \"{text}\": invalid syntax: parameter {key}"
            ))
        })
    }

    /// How long the client waits for the response. 0 means no limit.
    pub(crate) fn timeout(&self) -> Result<Option<Duration>, ApiError> {
        let timeout = self
            .get("timeout")
            .map(duration::parse)
            .transpose()
            .map_err(|why| {
                ApiError::bad_request(format!(
                    "invalid timeout specified in the request URL - {why}"
                ))
            })?;
        Ok(timeout
            .filter(|timeout| timeout.is_positive())
            .map(|timeout| timeout.unsigned_abs()))
    }

    pub(crate) fn dry_run(&self) -> Result<bool, ApiError> {
        dry_run(
            self.options_kind,
            &self.all("dryRun").map(str::to_owned).collect::<Vec<_>>(),
        )
    }

    pub(crate) fn field_validation(&self) -> Result<FieldValidation, ApiError> {
        match self.get("fieldValidation") {
            None | Some("Warn") => Ok(FieldValidation::Warn),
            Some("Strict") => Ok(FieldValidation::Strict),
            Some("Ignore") => Ok(FieldValidation::Ignore),
            Some(other) => {
                let why =
                    format!("{other:?}: supported values: \"\", \"Ignore\", \"Strict\", \"Warn\"");
                Err(unsupported(self.options_kind, "fieldValidation", &why))
            }
        }
    }

    /// Errors in `fieldManager` and `force`. Server-side apply requires a field manager.
    pub(crate) fn manager_errors(&self, patch: bool, apply: bool) -> Vec<FieldError> {
        let field_error = |kind, field: &str, message: String| FieldError {
            kind,
            field: field.to_owned(),
            message,
        };
        let mut errors = Vec::new();
        if patch && !apply && self.given("force").is_some() {
            let why = "Forbidden: may not be specified for non-apply patch";
            errors.push(field_error(
                FieldErrorKind::Forbidden,
                "force",
                why.to_owned(),
            ));
        }
        let name = self.get("fieldManager").unwrap_or_default();
        if apply && name.is_empty() {
            let why = "Required value: is required for apply patch";
            errors.push(field_error(
                FieldErrorKind::Required,
                "fieldManager",
                why.to_owned(),
            ));
        }
        if name.len() > FIELD_MANAGER_LEN_MAX {
            let why = format!("Too long: may not be more than {FIELD_MANAGER_LEN_MAX} bytes");
            errors.push(field_error(FieldErrorKind::TooLong, "fieldManager", why));
        }
        for (at, c) in name.char_indices().filter(|(_, c)| c.is_control()) {
            let why = format!(
                "Invalid value: {name:?}: invalid character U+{:04X} (at position {at})",
                u32::from(c)
            );
            errors.push(field_error(FieldErrorKind::Invalid, "fieldManager", why));
        }
        errors
    }

    pub(crate) fn list_options(&self) -> Result<ListOptions, ApiError> {
        let text = |key| self.get(key).unwrap_or_default().to_owned();
        let options = ListOptions {
            label_selector: text("labelSelector"),
            field_selector: text("fieldSelector"),
            limit: self
                .integer("limit")?
                .and_then(|l| usize::try_from(l).ok())
                .unwrap_or(0),
            continue_token: text("continue"),
            resource_version: self
                .get("resourceVersion")
                .map(resource_version)
                .transpose()?,
            version_match: match self.get("resourceVersionMatch") {
                None => None,
                Some("NotOlderThan") => Some(VersionMatch::NotOlderThan),
                Some("Exact") => Some(VersionMatch::Exact),
                Some(other) => {
                    return Err(invalid_list(&format!(
                        "resourceVersionMatch: Unsupported value: \"{other}\": supported values: \"Exact\", \
                         \"NotOlderThan\""
                    )));
                }
            },
            watch: self.flag("watch"),
            bookmarks: self.flag("allowWatchBookmarks"),
            send_initial_events: self.boolean("sendInitialEvents"),
            timeout_seconds: self
                .integer("timeoutSeconds")?
                .and_then(|s| u64::try_from(s).ok())
                .filter(|s| *s > 0),
        };
        options.check()?;
        Ok(options)
    }
}

impl ListOptions {
    fn check(&self) -> Result<(), ApiError> {
        if self.send_initial_events.is_some() {
            if !self.watch {
                return Err(invalid_list(
                    "sendInitialEvents: Forbidden: sendInitialEvents is forbidden for list",
                ));
            }
            if self.version_match != Some(VersionMatch::NotOlderThan) {
                return Err(invalid_list(
                    "resourceVersionMatch: Forbidden: sendInitialEvents requires setting resourceVersionMatch to \
                     NotOlderThan",
                ));
            }
            return Ok(());
        }
        let Some(matching) = self.version_match else {
            return Ok(());
        };
        let why = if self.watch {
            "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided"
        } else if !self.continue_token.is_empty() {
            "resourceVersionMatch is forbidden when continue is provided"
        } else if self.resource_version.is_none() {
            "resourceVersionMatch is forbidden unless resourceVersion is provided"
        } else if matching == VersionMatch::Exact && self.resource_version == Some(0) {
            "resourceVersionMatch \"Exact\" is forbidden for resourceVersion \"0\""
        } else {
            return Ok(());
        };
        Err(invalid_list(&format!(
            "resourceVersionMatch: Forbidden: {why}"
        )))
    }
}

/// Parses a resource version.
pub(crate) fn resource_version(text: &str) -> Result<u64, ApiError> {
    text.parse().map_err(|_| {
        invalid_list(&format!(
            "resourceVersion: Invalid value: \"{text}\": strconv.ParseUint: parsing \"{text}\": \
             invalid syntax"
        ))
    })
}

/// Whether the `dryRun` values of options of this kind ask for a dry run.
pub(crate) fn dry_run(options_kind: &str, values: &[String]) -> Result<bool, ApiError> {
    if values.iter().all(|value| value == "All") {
        return Ok(!values.is_empty());
    }
    let why = format!(
        "{}: supported values: \"All\"",
        serde_json::Value::from(values)
    );
    Err(unsupported(options_kind, "dryRun", &why))
}

fn unsupported(options_kind: &str, field: &str, why: &str) -> ApiError {
    let message = format!("Unsupported value: {why}");
    let error = FieldError {
        kind: FieldErrorKind::NotSupported,
        field: field.to_owned(),
        message,
    };
    ApiError::invalid(options_kind, "meta.k8s.io", "", &[error])
}

fn invalid_list(why: &str) -> ApiError {
    ApiError::new(
        http::StatusCode::UNPROCESSABLE_ENTITY,
        "Invalid",
        format!("ListOptions.meta.k8s.io \"\" is invalid: {why}"),
    )
}

/// Encodes a value for a query.
pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn decode(text: &str) -> String {
    percent_decode_str(&text.replace('+', " "))
        .decode_utf8_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_negative_timeout_is_no_limit() {
        assert!(matches!(
            Query::parse(Some("timeout=-5s")).timeout(),
            Ok(None)
        ));
    }

    #[test]
    fn only_zero_and_false_are_false() {
        let watch = |query| Query::parse(Some(query)).boolean("watch");
        for query in [
            "watch=0",
            "watch=false",
            "watch=False",
            "watch=FALSE",
            "watch=0&watch=1",
        ] {
            assert_eq!(watch(query), Some(false), "{query}");
        }
        for query in [
            "watch",
            "watch=",
            "watch=True",
            "watch=1",
            "watch=no",
            "watch=00",
        ] {
            assert_eq!(watch(query), Some(true), "{query}");
        }
        assert_eq!(watch("Watch=1"), None);
    }

    proptest! {
        #[test]
        fn any_query_is_handled(text in "\\PC{0,60}", value in "[ -~]{0,20}") {
            for query in [Query::parse(Some(&text)), Query::parse(Some(&format!(
                "limit={value}&timeoutSeconds={value}&resourceVersion={value}&timeout={value}&dryRun={value}&continue={value}"
            )))] {
                let _ = (query.list_options().is_ok(), query.timeout().is_ok(), query.dry_run().is_ok());
                let _ = (query.selected_name(), query.field_validation().is_ok(), query.manager_errors(true, true));
            }
        }

        #[test]
        fn encoding_round_trips(text in "\\PC*") {
            let query = Query::parse(Some(&format!("labelSelector={}", encode(&text))));
            prop_assert_eq!(query.get("labelSelector").unwrap_or_default(), text);
        }
    }
}
