//! Finds, merges and resolves kubeconfigs (client-go's `clientcmd`).

use std::path::{Path, PathBuf};
use std::{env, fs};

use kube::Config;
use kube::config::{AuthInfo, Kubeconfig};
use serde_json::Value;
use skep_outbound::InvalidProxy;
use tower::BoxError;

use crate::error::Error;

/// Reads a file, or merges a colon-separated list of files, of which some may be missing. The first
/// definition of a name wins. The default is `KUBECONFIG`, or else `~/.kube/config`.
///
/// # Errors
/// No file exists, or one is unreadable or malformed.
pub fn read(paths: Option<&Path>) -> Result<Kubeconfig, Error> {
    let variable = || {
        env::var_os("KUBECONFIG")
            .filter(|list| !list.is_empty())
            .map(PathBuf::from)
    };
    let home = || env::home_dir().unwrap_or_default().join(".kube/config");
    let list = paths
        .map(Path::to_owned)
        .or_else(variable)
        .unwrap_or_else(home);
    let mut files = if list.exists() {
        vec![list.clone()]
    } else {
        env::split_paths(&list).collect()
    };
    files.retain(|file| file.try_exists().unwrap_or(true));
    if files.is_empty() {
        return Err(Error::NotFound(list));
    }
    files
        .into_iter()
        .try_fold(Kubeconfig::default(), |merged, file| {
            Ok(merged.merge(read_file(&file).map_err(|source| Error::Read(file, source))?)?)
        })
}

/// Removes the clusters and users that the current context does not name.
#[must_use]
pub fn current(mut kubeconfig: Kubeconfig) -> Kubeconfig {
    kubeconfig
        .contexts
        .retain(|named| Some(&named.name) == kubeconfig.current_context.as_ref());
    let context = kubeconfig
        .contexts
        .first()
        .and_then(|named| named.context.clone())
        .unwrap_or_default();
    kubeconfig
        .clusters
        .retain(|named| named.name == context.cluster);
    kubeconfig
        .auth_infos
        .retain(|named| Some(&named.name) == context.user.as_ref());
    kubeconfig
}

/// The settings of the current context. Their `proxy_url` is never from the environment.
///
/// # Errors
/// The context or its cluster is missing or invalid.
pub fn config(kubeconfig: Kubeconfig) -> Result<Config, Error> {
    let mut kubeconfig = current(kubeconfig);
    let mut proxy_url = None;
    if let Some(cluster) = kubeconfig
        .clusters
        .first_mut()
        .and_then(|named| named.cluster.as_mut())
    {
        // The placeholder keeps kube from reading HTTPS_PROXY.
        proxy_url = cluster.proxy_url.replace("unused".to_owned());
        if let Some(server) = cluster
            .server
            .as_mut()
            .filter(|server| !server.contains("://"))
        {
            let has_ca = cluster.certificate_authority.is_some()
                || cluster.certificate_authority_data.is_some();
            let has_tls = has_ca || cluster.insecure_skip_tls_verify == Some(true);
            let has_user = !kubeconfig.auth_infos.is_empty();
            server.insert_str(
                0,
                if has_tls || has_user {
                    "https://"
                } else {
                    "http://"
                },
            );
        }
    }
    let mut config = Config::try_from(kubeconfig)?;
    config.proxy_url = proxy_url
        .as_deref()
        .map(str::parse)
        .transpose()
        .map_err(|_| InvalidProxy)?;
    // Credentials are only sent over TLS.
    if config.cluster_url.scheme_str() == Some("http") {
        config.auth_info = AuthInfo::default();
    }
    let user = &mut config.auth_info;
    if let Some(cluster) = user.exec.as_mut().and_then(|exec| exec.cluster.as_mut()) {
        cluster.proxy_url = proxy_url;
    }
    if let Some(token) = user
        .token_file
        .as_ref()
        .and_then(|file| fs::read_to_string(file).ok())
    {
        // The file takes precedence. kube reloads it, but fails if it ends with a newline.
        user.token = (token.trim() != token).then(|| token.trim().into());
    }
    Ok(config)
}

/// As [`read`] and [`config`]. Without `paths` and without a default file, it uses the pod's
/// service account.
///
/// # Errors
/// As for [`read`] and [`config`].
pub fn infer(paths: Option<&Path>, context: Option<String>) -> Result<Config, Error> {
    match read(paths) {
        Ok(read) => config(Kubeconfig {
            current_context: context.or(read.current_context),
            ..read
        }),
        Err(error @ Error::NotFound(_)) if paths.is_none() && context.is_none() => {
            let config = Config::incluster().map_err(|_| error)?;
            skep_outbound::exempt(config.cluster_url.host().unwrap_or_default());
            Ok(config)
        }
        Err(error) => Err(error),
    }
}

/// Unlike kube, Go treats an empty string as unset, skips line breaks in base64, and requires no
/// field of a context that is not used.
fn read_file(file: &Path) -> Result<Kubeconfig, BoxError> {
    let dir = std::path::absolute(file)?.with_file_name("");
    // A snippet in an error could show credentials.
    let options = serde_saphyr::options! { strict_booleans: true, with_snippet: false };
    let first: Option<Value> = serde_saphyr::read_with_options(&mut fs::File::open(file)?, options)
        .next()
        .transpose()?;
    let Some(mut value) = first else {
        return Ok(Kubeconfig::default());
    };
    normalize(&mut value, &dir);
    for (list, key) in [
        ("clusters", "cluster"),
        ("users", "user"),
        ("contexts", "context"),
    ] {
        let entries = value
            .get_mut(list)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten();
        for entry in entries.filter_map(|named| named.get_mut(key)) {
            normalize(entry, &dir);
            if let Some(context) = entry.as_object_mut().filter(|_| key == "context") {
                context.entry("cluster").or_insert_with(|| "".into());
            }
        }
    }
    Ok(serde_json::from_value(value)?)
}

/// Removes empty fields, and resolves paths relative to `dir`.
fn normalize(object: &mut Value, dir: &Path) {
    let Some(fields) = object.as_object_mut() else {
        return;
    };
    fields.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
    let resolve = |path: &mut String| *path = dir.join(&*path).to_string_lossy().into_owned();
    for (key, value) in fields {
        match (key.as_str(), value) {
            ("exec", exec) => normalize(exec, dir),
            ("command", Value::String(path)) if path.contains('/') => resolve(path),
            (
                "certificate-authority" | "client-certificate" | "client-key" | "tokenFile",
                Value::String(path),
            ) => {
                resolve(path);
            }
            (key, Value::String(text)) if key.ends_with("-data") => {
                text.retain(|it| !it.is_ascii_whitespace());
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    const CONTEXT: &str = "current-context: a\ncontexts: [{name: a, context: {cluster: a, user: a, namespace: ''}}]\n";

    #[test]
    fn files_are_merged_and_empty_fields_are_unset() {
        let dir = tempfile::tempdir().unwrap();
        let [first, missing, empty, last] =
            ["first", "missing", "empty", "last"].map(|name| dir.path().join(name));
        let cluster = "{server: 'first:1', insecure-skip-tls-verify: true, certificate-authority: '', proxy-url: ''}";
        fs::write(
            &first,
            format!("current-context: ''\nclusters: [{{name: a, cluster: {cluster}}}]"),
        )
        .unwrap();
        fs::write(&empty, "").unwrap();
        fs::write(
            &last,
            format!("{CONTEXT}clusters: [{{name: a, cluster: {{server: last}}}}]"),
        )
        .unwrap();
        let list = PathBuf::from(
            env::join_paths([&first, &missing, &PathBuf::new(), &empty, &last]).unwrap(),
        );
        let config = infer(Some(&list), None).unwrap();
        assert_eq!(config.cluster_url, "https://first:1/");
        assert_eq!(
            (config.default_namespace.as_str(), config.proxy_url),
            ("default", None)
        );
        assert!(matches!(read(Some(&missing)), Err(Error::NotFound(_))));
    }

    #[test]
    fn an_unused_context_may_be_incomplete_and_powershell_may_write_the_file() {
        let text = "\u{feff}current-context: n\nclusters: [{name: a, cluster: {server: b}}]\n\
                    contexts: [{name: z, context: {namespace: a}}, {name: n, context: {cluster: a}}]";
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(
            &file,
            Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
        )
        .unwrap();
        assert_eq!(
            infer(Some(file.path()), None).unwrap().cluster_url,
            "http://b/"
        );
    }

    #[tokio::test]
    async fn requests_go_to_the_proxy_url_with_the_token_of_a_file_or_a_plugin() {
        let dir = tempfile::tempdir().unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let [file, token, reply] = ["config", "token", "reply"].map(|name| dir.path().join(name));
        fs::write(token, "secret\n").unwrap();
        fs::write(&reply, r#"{"status": {"token": "secret"}}"#).unwrap();
        let cluster = format!(
            "{{server: 'https://localhost:1', proxy-url: 'http://a:b@{}'}}",
            proxy.local_addr().unwrap()
        );
        let client = |user: &str| {
            let text = format!(
                "{CONTEXT}clusters: [{{name: a, cluster: {cluster}}}]\nusers: [{{name: a, user: {user}}}]"
            );
            fs::write(&file, text.replace("https:", "http:")).unwrap();
            assert!(infer(Some(&file), None).unwrap().auth_info.token.is_none());
            fs::write(&file, text).unwrap();
            let mut config = infer(Some(&file), None).unwrap();
            config.cluster_url = "http://localhost:1".parse().unwrap();
            crate::client(config)
        };
        let plugin = format!(
            "{{token: '', exec: {{command: sh, args: [-c, 'cat $0; echo >>$0.runs', {reply:?}]}}}}"
        );
        for user in ["{tokenFile: token}", &plugin] {
            let client = client(user).unwrap();
            let mut head = String::new();
            let _ = tokio::join!(client.apiserver_version(), async {
                let mut stream = BufReader::new(proxy.accept().await.unwrap().0);
                while stream.read_line(&mut head).await.unwrap() > 2 {}
            });
            for part in [
                "GET http://localhost:1/version",
                "Bearer secret\r",
                "proxy-authorization: Basic YTpi",
            ] {
                assert!(head.contains(part), "{head}");
            }
        }
        assert_eq!(fs::read(reply.with_extension("runs")).unwrap().len(), 1);
        let failed = client("{exec: {command: 'false', args: [secret]}}")
            .err()
            .unwrap();
        assert!(!format!("{failed:?}").contains("secret"), "{failed:?}");
        let missing = client("{exec: {command: ./missing, installHint: ask Jane}}")
            .err()
            .unwrap();
        assert!(missing.to_string().contains("ask Jane"), "{missing}");
    }
}
