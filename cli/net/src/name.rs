//! The names of objects, as users write them and as nodes report them.

use skep_inspect::port_name;

/// Whether the text can be the name of an object, and so a segment of a URL's path.
pub(crate) fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// Whether a backend list belongs to a Service, or to one of its ports.
pub fn is_service(name: &str, wanted: &str) -> bool {
    let name = port_name(name);
    name == wanted
        || name
            .rsplit_once(':')
            .is_some_and(|(service, _)| service == wanted)
}
