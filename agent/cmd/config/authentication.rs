//! The setting `authenticationConfigFile`.

use std::path::Path;

use pintle_control_plane::JwtAuthenticators;

use super::ConfigError;

/// Reads and checks the file, if one is set.
pub(super) fn load(path: Option<&Path>) -> Result<JwtAuthenticators, ConfigError> {
    let Some(path) = path else {
        return Ok(JwtAuthenticators::default());
    };
    let error = |reason| ConfigError::Field {
        field: "authenticationConfigFile",
        reason,
    };
    let shown = path.display();
    let text = pintle_util::text::read(path);
    let text = text.map_err(|why| error(format!("failed to read {shown}: {why}")))?;
    let jwt = JwtAuthenticators::parse(&text);
    let jwt = jwt.map_err(|why| error(format!("invalid {shown}: {why}")))?;
    Ok(jwt.following(std::path::absolute(path).unwrap_or_else(|_| path.to_owned())))
}

#[cfg(test)]
mod tests {
    use crate::config::ConfigFile;
    use crate::config::tests::resolve;

    #[test]
    fn the_authentication_file_is_checked_at_startup() {
        let directory = tempfile::tempdir().unwrap();
        let [config, file] = ["config.yaml", "oidc.yaml"].map(|it| directory.path().join(it));
        let setting = format!("authenticationConfigFile: {}", file.display());
        std::fs::write(&config, setting).unwrap();
        let outcome = || match resolve(&["--config", config.to_str().unwrap()]) {
            Ok(settings) => format!("{:?}", settings.control_plane().jwt),
            Err(error) => error.to_string(),
        };
        assert!(outcome().starts_with("authenticationConfigFile: failed to read"));
        for (url, expected) in [
            ("http://a.example", "oidc.yaml: jwt[0].issuer.url: Invalid"),
            ("https://a.example", "{\"https://a.example\"}"),
        ] {
            let text = format!(
                "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\njwt:\n\
                 - issuer: {{url: '{url}', audiences: [a]}}\n  claimMappings: {{username: {{expression: claims.sub}}}}"
            );
            std::fs::write(&file, text).unwrap();
            assert!(outcome().contains(expected), "{}", outcome());
        }
        assert!(ConfigFile::of_agent(Some(&config)).is_err());
    }
}
