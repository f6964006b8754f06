//! The annotations of ingress-nginx, as its `docs/user-guide/nginx-configuration/annotations.md`
//! describes them.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::auth::{BasicAuth, ExternalAuth};
use crate::policy::{Affinity, Canary, HttpsRedirect, Limits, Policy};
use crate::rewrite::{self, ResponseRewrites};
use crate::unserved;
use crate::value::{
    self, Parsed, boolean, items, literal, number, one_of, path, ranges, seconds, text, token,
    tokens,
};
use crate::variables::{is_known, template, with_variables};

pub(crate) const NGINX: &str = "nginx.ingress.kubernetes.io/";

/// The annotations of an Ingress.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Annotations {
    /// Complete, except for the users of `auth_secret`.
    pub policy: Policy,
    /// `use-regex`; see [`Annotations::is_regex`].
    pub use_regex: bool,
    /// The protocol of all backends, if it is not plain HTTP.
    pub backend_protocol: BackendProtocol,
    /// Whether TLS connections are forwarded by their server name, still encrypted.
    pub ssl_passthrough: bool,
    /// The `Host` header that backends get; see [`Annotations::upstream_host_of`].
    pub upstream_host: Option<String>,
    /// Cross-origin resource sharing.
    pub cors: Option<Cors>,
    /// The Secret with the users of basic authentication.
    pub auth_secret: Option<AuthSecret>,
    /// One for each annotation that is meant for an Ingress controller, sorted by key.
    pub findings: Vec<Finding>,
}

/// `backend-protocol`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendProtocol {
    /// HTTP/2, for gRPC.
    pub http2: bool,
    /// TLS, without verification.
    pub tls: bool,
}

/// A Secret of the type `Opaque`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthSecret {
    /// `name` or `namespace/name`.
    pub name: String,
    /// Whether each key is a user. Otherwise the key `auth` is an htpasswd file.
    pub is_map: bool,
}

/// `HTTPCORSFilter` of the Gateway API.
#[derive(Clone, Debug, Default, PartialEq, Serialize, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Cors {
    /// `*`, or `SCHEME://HOST[:PORT]`, where the host may begin with `*`.
    pub allow_origins: Vec<String>,
    /// Methods, or `*`.
    pub allow_methods: Vec<String>,
    /// Request headers, or `*`.
    pub allow_headers: Vec<String>,
    /// Response headers, or `*`.
    pub expose_headers: Vec<String>,
    /// Whether requests may have cookies.
    pub allow_credentials: bool,
    /// How long a preflight response is cached, in seconds. 5 by default.
    pub max_age: Option<u32>,
}

/// The result of checking one annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Its key.
    pub annotation: String,
    /// Its effect on the Ingress.
    pub verdict: Verdict,
    /// Why it is not served.
    pub detail: String,
}

/// The effect of an annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The annotation is supported.
    Served,
    /// It works only if a condition holds that `skep ingress check` cannot see.
    Conditional,
    /// The Ingress is served without it.
    Ignored,
    /// The Ingress is not served.
    Refused,
}

impl Finding {
    /// The text of a warning or an Event. `None` if the annotation is served.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let effect = if self.verdict == Verdict::Refused {
            "; this Ingress is not served"
        } else {
            ""
        };
        let Self {
            annotation, detail, ..
        } = self;
        (self.verdict != Verdict::Served)
            .then(|| format!("metadata.annotations[{annotation}]: {detail}{effect}"))
    }
}

/// Records a finding for each annotation that is read.
struct Reader<'a> {
    all: &'a BTreeMap<String, String>,
    findings: BTreeMap<String, (Verdict, String)>,
    /// The verdict on an invalid value.
    if_invalid: Verdict,
}

impl Annotations {
    /// Parses all annotations of an Ingress. Invalid ones keep their defaults.
    #[must_use]
    pub fn parse(all: &BTreeMap<String, String>) -> Self {
        let mut reader = Reader {
            all,
            findings: BTreeMap::new(),
            if_invalid: Verdict::Refused,
        };
        let mut parsed = Self::default();
        parsed.read_access(&mut reader);
        reader.if_invalid = Verdict::Ignored;
        parsed.read_forwarding(&mut reader);
        parsed.read_headers(&mut reader);
        let finding = |(key, value): (&String, &String)| {
            let unserved = || unserved::classify(key, value);
            let (verdict, detail) = reader.findings.remove(key).or_else(unserved)?;
            Some(Finding {
                annotation: key.clone(),
                verdict,
                detail,
            })
        };
        parsed.findings = all.iter().filter_map(finding).collect();
        parsed
    }

    /// Whether the Ingress must not be served.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.findings
            .iter()
            .any(|finding| finding.verdict == Verdict::Refused)
    }

    /// Whether some clients are kept out.
    #[must_use]
    pub fn restricts(&self) -> bool {
        let Policy {
            allowed,
            denied,
            basic_auth,
            external_auth,
            ..
        } = &self.policy;
        self.is_refused()
            || !allowed.is_empty()
            || !denied.is_empty()
            || basic_auth.is_some()
            || external_auth.is_some()
    }

    /// The annotations without which a client could get more than it should.
    fn read_access(&mut self, reader: &mut Reader<'_>) {
        let policy = &mut self.policy;
        let allowed = ["allowlist-source-range", "whitelist-source-range"]
            .map(|name| reader.get(name, ranges));
        policy.allowed = allowed.into_iter().flatten().next().unwrap_or_default();
        policy.denied = reader
            .get("denylist-source-range", ranges)
            .unwrap_or_default();
        policy.satisfy_any = reader
            .get("satisfy", one_of(&[("all", false), ("any", true)]))
            .unwrap_or_default();
        (policy.basic_auth, self.auth_secret) = reader.basic_auth().unzip();
        policy.external_auth = reader.external_auth();
        policy.limits = reader.limits();
        policy.canary = reader.canary();
        policy.rewrite_target = reader.get("rewrite-target", rewrite::target);
        self.use_regex = reader.get("use-regex", boolean).unwrap_or_default();
        let [http, https, grpc, grpcs] =
            [(false, false), (false, true), (true, false), (true, true)]
                .map(|(http2, tls)| BackendProtocol { http2, tls });
        let protocols = [
            ("HTTP", http),
            ("HTTPS", https),
            ("GRPC", grpc),
            ("GRPCS", grpcs),
        ];
        self.backend_protocol = reader
            .get("backend-protocol", one_of(&protocols))
            .unwrap_or_default();
        let passthrough = |value: &str| crate::transport::ssl_passthrough(value, &self.policy);
        self.ssl_passthrough = reader
            .get("ssl-passthrough", passthrough)
            .unwrap_or_default();
    }

    fn read_headers(&mut self, reader: &mut Reader<'_>) {
        let policy = &mut self.policy;
        policy.forwarded_prefix =
            reader.get("x-forwarded-prefix", |value| match policy.rewrite_target {
                Some(_) => rewrite::with_groups(value),
                None => Err(format!("needs {NGINX}rewrite-target")),
            });
        let from = reader
            .get("proxy-redirect-from", rewrite::location)
            .flatten();
        let rewrites = ResponseRewrites {
            location: from.and_then(|from| {
                Some((from, reader.get("proxy-redirect-to", rewrite::location)??))
            }),
            cookie_path: reader
                .get("proxy-cookie-path", rewrite::cookie_attribute)
                .flatten(),
            cookie_domain: reader
                .get("proxy-cookie-domain", rewrite::cookie_attribute)
                .flatten(),
        };
        policy.response_rewrites =
            (rewrites != ResponseRewrites::default()).then(|| Box::new(rewrites));
        for name in [
            "preserve-trailing-slash",
            "session-cookie-change-on-failure",
        ] {
            reader.get(name, |value| {
                boolean(value)?
                    .then_some(())
                    .ok_or_else(|| "is always true".to_owned())
            });
        }
    }

    fn read_forwarding(&mut self, reader: &mut Reader<'_>) {
        let policy = &mut self.policy;
        policy.https_redirect =
            match ["force-ssl-redirect", "ssl-redirect"].map(|name| reader.get(name, boolean)) {
                [Some(true), _] => HttpsRedirect::Always,
                [_, Some(false)] => HttpsRedirect::Never,
                _ => HttpsRedirect::WithCertificate,
            };
        policy.redirect = [("temporal-redirect", 302), ("permanent-redirect", 301)]
            .into_iter()
            .find_map(|(name, usual)| {
                let location = reader.get(name, template)?;
                let status = reader
                    .get(&format!("{name}-code"), number(300..=308))
                    .and_then(|it| it.try_into().ok());
                Some((status.unwrap_or(usual), location))
            });
        policy.app_root = reader
            .get("app-root", |value| literal(&path(value)?))
            .filter(|root| root != "/");
        policy.body_bytes_max = reader
            .get("proxy-body-size", value::size)
            .filter(|bytes| *bytes > 0);
        policy.connect_timeout = reader.get("proxy-connect-timeout", seconds);
        policy.send_timeout = reader.get("proxy-send-timeout", seconds);
        policy.read_timeout = reader.get("proxy-read-timeout", seconds);
        policy.affinity = reader.affinity();
        policy.hash_by = reader.get("upstream-hash-by", |value| match policy.affinity {
            Some(_) => Err("the affinity cookie takes precedence".to_owned()),
            None => with_variables(value, is_known),
        });
        self.upstream_host = reader.get("upstream-vhost", rewrite::upstream_host);
        self.cors = reader.cors();
        self.policy.buffers_requests = reader
            .get(
                "proxy-request-buffering",
                one_of(&[("on", true), ("off", false)]),
            )
            .unwrap_or(true);
        // The proxy always streams responses, with HTTP/1.1, from endpoints.
        let usual = [("proxy-buffering", "off"), ("proxy-http-version", "1.1")];
        for (name, usual) in usual.into_iter().chain([
            ("service-upstream", "false"),
            ("load-balance", "round_robin"),
        ]) {
            reader.get(name, |value| {
                (value == usual)
                    .then_some(())
                    .ok_or_else(|| format!("is always {usual}"))
            });
        }
    }
}

impl Reader<'_> {
    fn get<T>(&mut self, name: &str, parse: impl FnOnce(&str) -> Parsed<T>) -> Option<T> {
        let key = format!("{NGINX}{name}");
        // Charts often render an unset value as the empty string.
        let parsed = parse(
            self.all
                .get(&key)
                .map(|value| value.trim())
                .filter(|value| !value.is_empty())?,
        );
        let finding = match &parsed {
            Ok(_) => (Verdict::Served, String::new()),
            Err(why) if self.if_invalid == Verdict::Ignored => {
                (Verdict::Ignored, format!("ignored: {why}"))
            }
            Err(why) => (self.if_invalid, why.clone()),
        };
        self.findings.insert(key, finding);
        parsed.ok()
    }

    fn basic_auth(&mut self) -> Option<(BasicAuth, AuthSecret)> {
        let has_secret = self
            .all
            .get(&format!("{NGINX}auth-secret"))
            .is_some_and(|name| !name.trim().is_empty());
        self.get("auth-type", |value| match value {
            "basic" if has_secret => Ok(()),
            "basic" => Err(format!("needs {NGINX}auth-secret")),
            _ => Err("must be basic".to_owned()),
        })?;
        let is_map = self.get(
            "auth-secret-type",
            one_of(&[("auth-file", false), ("auth-map", true)]),
        );
        let realm = self
            .get("auth-realm", text)
            .unwrap_or_default()
            .replace(['"', '\\'], "");
        let secret = AuthSecret {
            name: self.get("auth-secret", text)?,
            is_map: is_map.unwrap_or_default(),
        };
        Some((
            BasicAuth {
                realm,
                users: BTreeMap::new(),
            },
            secret,
        ))
    }

    fn external_auth(&mut self) -> Option<ExternalAuth> {
        let mut auth = self.get("auth-url", ExternalAuth::of_url)?;
        auth.method = self.get("auth-method", token).unwrap_or_default();
        auth.response_headers = self
            .get("auth-response-headers", |value| {
                let names = tokens(&value.to_ascii_lowercase())?;
                let framing = [
                    "connection",
                    "content-length",
                    "host",
                    "te",
                    "transfer-encoding",
                    "upgrade",
                ];
                let found = names
                    .iter()
                    .find(|name| framing.contains(&name.as_str()))
                    .cloned();
                found.map_or(Ok(names), |name| Err(format!("must not have {name}")))
            })
            .unwrap_or_default();
        auth.request_redirect = self.get("auth-request-redirect", template);
        let parameter = self.get("auth-signin-redirect-param", |value| {
            literal(&token(value)?)
        });
        let parameter = parameter.unwrap_or_else(|| "rd".to_owned());
        auth.sign_in = self.get("auth-signin", template).map(|url| {
            if ['?', '&']
                .iter()
                .any(|before| url.contains(&format!("{before}{parameter}=")))
            {
                return url;
            }
            let separator = if url.contains('?') { '&' } else { '?' };
            format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri")
        });
        Some(auth)
    }

    fn limits(&mut self) -> Limits {
        let [per_second, per_minute, concurrent] = ["limit-rps", "limit-rpm", "limit-connections"]
            .map(|name| self.get(name, number(0..=1_000_000)).unwrap_or_default());
        let burst_multiplier = self
            .get("limit-burst-multiplier", number(1..=1_000))
            .unwrap_or(5);
        let exempt = ["limit-allowlist", "limit-whitelist"].map(|name| self.get(name, ranges));
        let exempt = exempt.into_iter().flatten().next().unwrap_or_default();
        Limits {
            per_second,
            per_minute,
            burst_multiplier,
            concurrent,
            exempt,
            status: 503,
        }
    }

    fn canary(&mut self) -> Option<Canary> {
        self.get("canary", boolean).filter(|is_on| *is_on)?;
        Some(Canary {
            header: self.get("canary-by-header", token),
            header_value: self.get("canary-by-header-value", text),
            header_pattern: self.get("canary-by-header-pattern", |value| {
                value::header_pattern(value).and_then(|_| text(value))
            }),
            cookie: self.get("canary-by-cookie", token),
            weight: self
                .get("canary-weight", number(0..=1_000_000))
                .unwrap_or(0),
            weight_total: self
                .get("canary-weight-total", number(1..=1_000_000))
                .unwrap_or(100),
        })
    }

    fn affinity(&mut self) -> Option<Affinity> {
        self.get("affinity", one_of(&[("cookie", ())]))?;
        // A client keeps its endpoint as long as that is ready, which both modes allow.
        self.get(
            "affinity-mode",
            one_of(&[("balanced", ()), ("persistent", ())]),
        );
        let ages = ["session-cookie-max-age", "session-cookie-expires"]
            .map(|name| self.get(name, seconds));
        let same_site = one_of(&[("None", "None"), ("Lax", "Lax"), ("Strict", "Strict")]);
        let attributes = [
            ages.into_iter()
                .flatten()
                .next()
                .map(|age| format!("; Max-Age={}", age.as_secs())),
            self.get("session-cookie-domain", token)
                .map(|domain| format!("; Domain={domain}")),
            self.get("session-cookie-samesite", same_site)
                .map(|mode| format!("; SameSite={mode}")),
            self.get("session-cookie-secure", boolean)
                .filter(|is_on| *is_on)
                .map(|_| "; Secure".to_owned()),
        ];
        Some(Affinity {
            name: self
                .get("session-cookie-name", token)
                .unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            path: self.get("session-cookie-path", path),
            attributes: attributes.into_iter().flatten().collect(),
        })
    }

    fn cors(&mut self) -> Option<Cors> {
        self.get("enable-cors", boolean).filter(|is_on| *is_on)?;
        // An invalid list of origins must not allow all.
        let is_set = self
            .all
            .get(&format!("{NGINX}cors-allow-origin"))
            .is_some_and(|it| !it.trim().is_empty());
        let allow_origins = self.get("cors-allow-origin", |value| {
            Ok(items(&literal(value)?).map(str::to_owned).collect())
        });
        let mut list = |name, usual: &str| {
            self.get(name, tokens)
                .unwrap_or_else(|| items(usual).map(str::to_owned).collect())
        };
        let headers = "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,\
                       Authorization";
        let mut cors = Cors {
            allow_origins: allow_origins
                .unwrap_or_else(|| Vec::from_iter((!is_set).then(|| "*".to_owned()))),
            allow_methods: list("cors-allow-methods", "GET,PUT,POST,DELETE,PATCH,OPTIONS"),
            allow_headers: list("cors-allow-headers", headers),
            expose_headers: list("cors-expose-headers", ""),
            allow_credentials: self.get("cors-allow-credentials", boolean).unwrap_or(true),
            max_age: Some(
                self.get("cors-max-age", number(0..=u32::MAX))
                    .unwrap_or(1_728_000),
            ),
        };
        // ingress-nginx answers `*` there, with which browsers allow no credentials. The Gateway
        // API's filter would allow them for every origin.
        cors.allow_credentials &= cors.allow_origins.iter().all(|origin| origin != "*");
        Some(cors)
    }
}
