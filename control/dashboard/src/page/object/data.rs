//! The content of ConfigMaps and Secrets. A Secret's values are only sent if the user asks for
//! them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{Html, html};
use serde_json::Value;

use crate::kind::{Kind, SECRETS};
use crate::visit::Visit;

pub(super) fn view(visit: &Visit, kind: &Kind<'_>, object: &Value) -> Html {
    let is_secret = kind.plural == SECRETS.plural;
    if !is_secret && kind.plural != "configmaps" {
        return html! {};
    }
    let plain = object["data"].as_object().into_iter().flatten();
    let binary = object["binaryData"].as_object().into_iter().flatten();
    let entries = plain
        .map(|(key, value)| (key, value, is_secret))
        .chain(binary.map(|(key, value)| (key, value, true)));
    html! {
        section aria-labelledby="data" {
            h2 #data { "Data" }
            @for (key, value, is_encoded) in entries {
                @let bytes = bytes(value.as_str().unwrap_or_default(), is_encoded);
                div.entry {
                    h3 { (key) " " span.in { (bytes.len()) " bytes" } }
                    @if is_secret && visit.query.get("show") != key {
                        a.button href=(visit.link_with("", &[("show", key)])) { "Show" }
                    } @else {
                        @match std::str::from_utf8(&bytes) {
                            Ok(text) => pre tabindex="0" { (text) },
                            Err(_) => p.calm { "Binary data." },
                        }
                    }
                }
            }
        }
    }
}

fn bytes(value: &str, is_encoded: bool) -> Vec<u8> {
    if is_encoded {
        STANDARD.decode(value).unwrap_or_default()
    } else {
        value.as_bytes().to_vec()
    }
}
