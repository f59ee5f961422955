//! Reads a kubeconfig file. kube-client's own reader refuses one with a long comment.

use std::path::Path;

use kube_client::config::Kubeconfig;
use pintle_yaml::Dialect;

/// Adds what the file defines and `merged` does not.
pub(super) fn merge(merged: Kubeconfig, path: &Path) -> Result<Kubeconfig, String> {
    let text = pintle_util::text::read(path).map_err(|error| error.to_string())?;
    let documents = pintle_yaml::documents::<Kubeconfig>(&text, Dialect::Config);
    let mut documents = documents.map_err(|error| error.to_string())?;
    for document in &mut documents {
        resolve_paths(document, path.parent().unwrap_or(path));
    }
    let merged = documents.into_iter().try_fold(merged, Kubeconfig::merge);
    merged.map_err(|error| error.to_string())
}

/// Relative paths start at the file's directory (`ResolveLocalPaths` of client-go).
fn resolve_paths(kubeconfig: &mut Kubeconfig, directory: &Path) {
    let resolve = |path: Option<&mut String>| {
        if let Some(path) = path
            && let Some(resolved) = directory.join(path.as_str()).to_str()
        {
            resolved.clone_into(path);
        }
    };
    for named in &mut kubeconfig.clusters {
        if let Some(cluster) = &mut named.cluster {
            resolve(cluster.certificate_authority.as_mut());
        }
    }
    for named in &mut kubeconfig.auth_infos {
        if let Some(user) = &mut named.auth_info {
            resolve(user.client_certificate.as_mut());
            resolve(user.client_key.as_mut());
            resolve(user.token_file.as_mut());
            // A command without a slash is looked up in `PATH`.
            let command = user.exec.as_mut().and_then(|exec| exec.command.as_mut());
            resolve(command.filter(|command| command.contains('/')));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_merged_and_paths_start_at_the_file() {
        let comments = "  # a comment\n".repeat(40);
        let text = format!(
            "current-context: 010\nusers:\n{comments}\
            - {{name: a, user: {{client-certificate: c, client-key: /k, tokenFile: t, exec: {{command: aws}}}}}}\n\
            ---\ncurrent-context: other\nusers: [{{name: b, user: {{exec: {{command: bin/x}}}}}}]\n\
            clusters: [{{name: c, cluster: {{certificate-authority: ca}}}}]"
        );
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config");
        std::fs::write(&path, text).unwrap();
        let read = merge(Kubeconfig::default(), &path).unwrap();
        assert_eq!(read.current_context.as_deref(), Some("010"));
        let read = serde_json::to_value(read).unwrap();
        for (pointer, expected) in [
            (
                "/users/0/user/client-certificate",
                directory.path().join("c"),
            ),
            ("/users/0/user/client-key", "/k".into()),
            ("/users/0/user/tokenFile", directory.path().join("t")),
            ("/users/0/user/exec/command", "aws".into()),
            ("/users/1/user/exec/command", directory.path().join("bin/x")),
            (
                "/clusters/0/cluster/certificate-authority",
                directory.path().join("ca"),
            ),
        ] {
            assert_eq!(read.pointer(pointer).unwrap().as_str(), expected.to_str());
        }
    }
}
