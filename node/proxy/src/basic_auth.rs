//! HTTP basic authentication (RFC 7617).

use std::collections::HashSet;
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, StatusCode};
use parking_lot::Mutex;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use skep_fair::FairPool;
use skep_ingress_annotations::{BasicAuth, Hash};

use crate::access::retry_later;
use crate::forward::Local;

/// How long a request waits for an ingress proxy to hash its password. It hashes two at a time,
/// and one for each namespace. Then the response is 503.
#[doc(alias = "limit")]
const HASH_TIMEOUT: Duration = Duration::from_secs(10);
/// The cost of SHA-crypt grows with the password's length.
const CREDENTIALS_BYTES_MAX: usize = 384;
/// The valid credentials that are cached for one Ingress. Further ones are hashed each time.
const VERIFIED_MAX: usize = 4_096;

/// Limits the hashing of one namespace to one CPU, which leaves one for the others.
static HASHING: LazyLock<FairPool> = LazyLock::new(|| FairPool::new(skep_shares::PASSWORD_HASHES));

/// The state of an Ingress with basic authentication.
#[derive(Default)]
pub(crate) struct Passwords {
    /// The digests of credentials that were verified.
    verified: Mutex<HashSet<Vec<u8>>>,
    /// Held while a request waits for [`HASHING`].
    turn: tokio::sync::Mutex<()>,
}

/// Verifies the request's credentials. The error is the response: 401, or 503 under overload.
pub(crate) async fn check(
    auth: &BasicAuth,
    namespace: &str,
    passwords: &Passwords,
    headers: &HeaderMap,
) -> Result<(), Local> {
    let refusal = || {
        let challenge = format!("Basic realm=\"{}\"", auth.realm).try_into().ok();
        let headers = Vec::from_iter(challenge.map(|value| (WWW_AUTHENTICATE, value)));
        Local {
            status: StatusCode::UNAUTHORIZED,
            headers,
            text: None,
        }
    };

    let credentials = credentials(headers).ok_or_else(refusal)?;
    let (user, password) = credentials.split_once(':').ok_or_else(refusal)?;
    let hash = auth.users.get(user).ok_or_else(refusal)?;
    let key = digest(&SHA256, credentials.as_bytes());
    let is_known = || passwords.verified.lock().contains(key.as_ref());
    if is_known() {
        return Ok(());
    }

    let hashing = async {
        let _turn = passwords.turn.lock().await;
        // Another request with the same credentials may have been verified meanwhile.
        if is_known() {
            return Some(true);
        }
        let permit = HASHING.acquire(namespace).await.ok()?;
        let hash = hash.clone();
        let password = password.to_owned();
        let is_valid = permit.run(move || verify(&hash, &password)).await?;
        let mut verified = passwords.verified.lock();
        if is_valid && verified.len() < VERIFIED_MAX {
            verified.insert(key.as_ref().to_vec());
        }
        Some(is_valid)
    };

    let is_valid = tokio::time::timeout(HASH_TIMEOUT, hashing)
        .await
        .ok()
        .flatten()
        .ok_or_else(|| {
            skep_https::count_refusal("ingress passwords", "full");
            retry_later(StatusCode::SERVICE_UNAVAILABLE, None)
        })?;
    if is_valid { Ok(()) } else { Err(refusal()) }
}

/// Decodes the `Authorization` header to `USER:PASSWORD`.
fn credentials(headers: &HeaderMap) -> Option<String> {
    let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || encoded.len() > CREDENTIALS_BYTES_MAX {
        return None;
    }
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    String::from_utf8(decoded).ok()
}

fn verify(hash: &Hash, password: &str) -> bool {
    match hash {
        Hash::Crypt(hash) => htauth::verify_password(password, hash).unwrap_or(false),
        Hash::Sha1(hash) => {
            // Compare digests, so that the timing of the comparison reveals nothing about the hash.
            let own =
                BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password.as_bytes()));
            digest(&SHA256, own.as_bytes()).as_ref() == digest(&SHA256, hash.as_bytes()).as_ref()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of Apache's htpasswd 2.4 with -m, -B, -2, -5, -5 -r 6000 and -s.
    const USERS: &str =
        "\
userm:$apr1$n69NM79/$EhRgvVAH.0ocRjirGUj8//
userB:$2y$05$Ukdap/ZcN2SnEzU88fVP8.3xWgBMYtDpJKEMxyh0Imv3hu1V0.UTW
user2:$5$9oMwmVKsnf9uYO8l$fOwIup9CgDp/3.cJ8EXcttoRnB78Zn5.2XmIZEJub3/
user5:$6$8h.X4lTZtgPbIBnx$RosEfOyjdJJwFvr7gcgn5tlfBcOxPaW41aCRrG5bKPXN7GhxNMX4NaaTSfdaAoh9Xdw3uOsZslA.lnRJR6BKH1
user5r6000:$6$rounds=6000$I.JcWIFEzEsIACNb$8OOn4h16IU320OqcluU0g0Uq2ayGDJzh23lLfS62f.OSKsHDC9CZ946Pt7ArsTu64lEvdU9n/ljf9kB0trSwa/
users:{SHA}W8r/fyL/UzygmbNAjq2HbA67qac=";

    #[tokio::test]
    async fn a_namespace_does_not_wait_for_the_passwords_of_another() {
        let mut auth = BasicAuth::default();
        let [busy, other] = <[Passwords; 2]>::default();
        auth.add_users(USERS).unwrap();
        let value = format!("Basic {}", BASE64_STANDARD.encode("users:open sesame"));
        let headers = HeaderMap::from_iter([(AUTHORIZATION, value.try_into().unwrap())]);
        let permit = HASHING.acquire("a").await.unwrap();
        let mut waiting = std::pin::pin!(check(&auth, "a", &busy, &headers));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(check(&auth, "b", &other, &headers).await.is_ok());
        assert!(futures::poll!(&mut waiting).is_pending());
        drop(permit);
        assert!(waiting.await.is_ok());
    }

    #[test]
    fn the_hashes_of_htpasswd_are_verified() {
        let mut auth = BasicAuth::default();
        auth.add_users(USERS).unwrap();
        assert_eq!(auth.users.len(), 6);
        for (user, hash) in &auth.users {
            assert_eq!(
                [verify(hash, "open sesame"), verify(hash, "open sesam")],
                [true, false],
                "{user}"
            );
        }
    }
}
