//! Bootstrap tokens, with which nodes request their first certificate, and servers join.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Client;
use kube::api::{Api, DeleteParams, ListParams, ObjectMeta, PostParams};
use rand::RngExt;

const NAMESPACE: &str = "kube-system";
const TYPE: &str = "bootstrap.kubernetes.io/token";
const NAME_PREFIX: &str = "bootstrap-token-";
const ID_LEN: usize = 6;
const SECRET_LEN: usize = 16;
const NODES_GROUP: &str = "system:bootstrappers:skep:default-node-token";
/// The group of tokens with which servers join. They grant access to the cluster's keys.
pub(crate) const SERVERS_GROUP: &str = "system:bootstrappers:skep:server";
const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// A token, `ID.SECRET`.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    id: String,
    secret: String,
}

/// The kind of machine that may join with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenUse {
    /// Nodes.
    Node,
    /// Servers, which get the cluster's keys.
    Server,
}

/// The text is not a bootstrap token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a token consists of 6 and 16 lower-case letters or digits, separated by a dot, e.g. abcdef.0123456789abcdef"
)]
pub struct TokenError;

/// A stored token.
pub struct Entry {
    /// The token.
    pub token: Token,
    /// When the token expires. `None` means never.
    pub expires: Option<Timestamp>,
    /// A description for users.
    pub description: String,
}

impl Token {
    /// Generates a random token.
    #[must_use]
    pub fn generate() -> Self {
        let mut rng = rand::rng();
        let mut text = |len| {
            (0..len)
                .map(|_| char::from(ALPHABET[rng.random_range(0..ALPHABET.len())]))
                .collect()
        };
        Self {
            id: text(ID_LEN),
            secret: text(SECRET_LEN),
        }
    }

    /// The public part.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.id, self.secret)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.…", self.id)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let (id, secret) = text.split_once('.').ok_or(TokenError)?;
        let fits = |text: &str, len| {
            text.len() == len && text.bytes().all(|byte| ALPHABET.contains(&byte))
        };
        if !fits(id, ID_LEN) || !fits(secret, SECRET_LEN) {
            return Err(TokenError);
        }
        Ok(Self {
            id: id.to_owned(),
            secret: secret.to_owned(),
        })
    }
}

fn api(client: &Client) -> Api<Secret> {
    Api::namespaced(client.clone(), NAMESPACE)
}

/// Stores a token in the cluster. It expires after `lifetime`, or never.
///
/// # Errors
/// The ID is in use, the lifetime is too long, or the request fails.
pub async fn create_token(
    client: &Client,
    token: &Token,
    purpose: TokenUse,
    lifetime: Option<Duration>,
    description: &str,
) -> Result<()> {
    let expires = match lifetime {
        Some(lifetime) => Some(
            Timestamp::now()
                .checked_add(SignedDuration::try_from(lifetime)?)
                .context("the token's lifetime is too long")?,
        ),
        None => None,
    };
    let group = match purpose {
        TokenUse::Node => NODES_GROUP,
        TokenUse::Server => SERVERS_GROUP,
    };
    let mut data = BTreeMap::from([
        ("token-id", token.id.clone()),
        ("token-secret", token.secret.clone()),
        ("usage-bootstrap-authentication", "true".to_owned()),
        ("usage-bootstrap-signing", "true".to_owned()),
        ("auth-extra-groups", group.to_owned()),
    ]);
    if !description.is_empty() {
        data.insert("description", description.to_owned());
    }
    if let Some(expires) = expires {
        // In whole seconds, as upstream writes it.
        data.insert(
            "expiration",
            Timestamp::from_second(expires.as_second())?.to_string(),
        );
    }
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(format!("{NAME_PREFIX}{}", token.id)),
            ..ObjectMeta::default()
        },
        type_: Some(TYPE.to_owned()),
        data: Some(
            data.into_iter()
                .map(|(key, value)| (key.to_owned(), ByteString(value.into_bytes())))
                .collect(),
        ),
        ..Secret::default()
    };
    api(client)
        .create(&PostParams::default(), &secret)
        .await
        .context("create the token")?;
    Ok(())
}

/// All tokens of the cluster, sorted by ID.
///
/// # Errors
/// The Secrets in `kube-system` cannot be listed.
pub async fn list_tokens(client: &Client) -> Result<Vec<Entry>> {
    let of_type = ListParams::default().fields(&format!("type={TYPE}"));
    let secrets = api(client).list(&of_type).await.context("list tokens")?;
    Ok(secrets.items.iter().filter_map(entry).collect())
}

fn entry(secret: &Secret) -> Option<Entry> {
    let data = |key: &str| {
        let value = secret.data.as_ref().and_then(|data| data.get(key))?;
        String::from_utf8(value.0.clone()).ok()
    };
    let token = format!("{}.{}", data("token-id")?, data("token-secret")?)
        .parse()
        .ok()?;
    let expires = data("expiration").and_then(|text| text.parse().ok());
    Some(Entry {
        token,
        expires,
        description: data("description").unwrap_or_default(),
    })
}

/// Deletes a token.
///
/// # Errors
/// The ID is unknown, or the request fails.
pub async fn delete_token(client: &Client, id: &str) -> Result<()> {
    let name = format!("{NAME_PREFIX}{id}");
    api(client)
        .delete(&name, &DeleteParams::default())
        .await
        .with_context(|| format!("delete the token {id}"))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_are_hidden_in_logs() {
        let token = Token::generate();
        assert_eq!(token.to_string().parse(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains(&token.secret));
        for bad in [
            "",
            "abcdef",
            "abcdef.0123456789abcde",
            "Abcdef.0123456789abcdef",
        ] {
            assert_eq!(bad.parse::<Token>(), Err(TokenError), "{bad}");
        }
    }
}
