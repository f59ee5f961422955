//! Kubernetes' `AuthenticationConfiguration`: its fields, their validation, and the compiled issuers.

use std::collections::{HashMap, HashSet};

use pintle_cel::{Env, Type};
use pintle_kube_types::{ErrorList, FieldError, Path, names};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};

use super::Issuer;
use super::keys::KeySet;
use super::mapping::{CLAIMS, Expression, Mapping, Rule, Source, USER, user_type};
use crate::outbound;

const API_VERSIONS: [&str; 3] = [
    "apiserver.config.k8s.io/v1",
    "apiserver.config.k8s.io/v1beta1",
    "apiserver.config.k8s.io/v1alpha1",
];
const KIND: &str = "AuthenticationConfiguration";
const MAX_ISSUERS: usize = 64;
const BOTH: &str = "claim and expression can't both be set";
const NEITHER: &str = "claim or expression is required";

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The text is not YAML with the known fields.
    #[error("{0}")]
    Syntax(String),
    /// Each invalid field, with its path.
    #[error("{}", .0.join("; "))]
    Invalid(Vec<String>),
    /// An issuer has the URL of the cluster's own.
    #[error("issuer.url {0:?} is the issuer of this cluster's service-account tokens")]
    OwnIssuer(String),
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    #[serde(deserialize_with = "list")]
    jwt: Vec<Authenticator>,
    anonymous: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Authenticator {
    issuer: IssuerConfig,
    #[serde(deserialize_with = "list")]
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: ClaimMappings,
    #[serde(deserialize_with = "list")]
    user_validation_rules: Vec<UserRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct IssuerConfig {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: String,
    certificate_authority: String,
    #[serde(deserialize_with = "list")]
    audiences: Vec<String>,
    audience_match_policy: String,
    egress_selector_type: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ClaimRule {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserRule {
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ClaimMappings {
    username: Attribute,
    groups: Attribute,
    uid: Attribute,
    #[serde(deserialize_with = "list")]
    extra: Vec<Extra>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Attribute {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Extra {
    key: String,
    value_expression: String,
}

/// A key whose items are all commented out is `null`.
fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

pub(super) fn parse(text: &str) -> Result<HashMap<String, Issuer>, ConfigError> {
    let file: File =
        pintle_yaml::from_str(text).map_err(|error| ConfigError::Syntax(error.to_string()))?;
    let mut check = Check::default();
    for (field, value, supported) in [
        ("apiVersion", &file.api_version, &API_VERSIONS[..]),
        ("kind", &file.kind, &[KIND]),
    ] {
        if !supported.contains(&value.as_str()) {
            check.fail(FieldError::not_supported(
                &Path::new(field),
                value,
                supported,
            ));
        }
    }
    if file.anonymous.is_some() {
        let detail =
            "not supported: use the cluster setting anonymousAuth, and RBAC to select the paths";
        check.fail(FieldError::forbidden(&Path::new("anonymous"), detail));
    }
    let root = Path::new("jwt");
    if file.jwt.len() > MAX_ISSUERS {
        check.fail(FieldError::too_many(&root, file.jwt.len(), MAX_ISSUERS));
    }
    let mut issuers = HashMap::new();
    for (index, config) in file.jwt.iter().enumerate() {
        let (path, issuer) = (root.index(index), &config.issuer);
        check.issuer(issuer, &path.child("issuer"));
        let discovery_url = match issuer.discovery_url.as_str() {
            "" => format!(
                "{}/.well-known/openid-configuration",
                issuer.url.trim_end_matches('/')
            ),
            url => url.to_owned(),
        };
        let ca_bundle = issuer.certificate_authority.clone().into_bytes();
        let compiled = check.mapping(config, &path).map(|mapping| Issuer {
            audiences: issuer.audiences.clone(),
            keys: KeySet::new(issuer.url.clone(), discovery_url, ca_bundle),
            mapping,
        });
        issuers.extend(compiled.map(|compiled| (issuer.url.clone(), compiled)));
    }
    if check.errors.is_empty() {
        return Ok(issuers);
    }
    let errors = check.errors.iter().map(ToString::to_string);
    Err(ConfigError::Invalid(errors.collect()))
}

#[derive(Default)]
struct Check {
    errors: ErrorList,
    /// The values so far, each with the scope in which it must be unique.
    seen: HashSet<(String, String)>,
}

impl Check {
    fn fail(&mut self, error: FieldError) {
        self.errors.push(error);
    }

    fn unique(&mut self, scope: &str, path: &Path, value: &str) {
        if !self.seen.insert((scope.to_owned(), value.to_owned())) {
            self.fail(FieldError::duplicate(path, value));
        }
    }

    fn unset(&mut self, path: &Path, value: &str, other: &str) {
        if !value.is_empty() {
            let detail = format!("may not be specified when {other} is set");
            self.fail(FieldError::invalid(path, value, detail));
        }
    }

    fn url(&mut self, issuer: &Path, field: &str, url: &str) {
        let path = issuer.child(field);
        self.unique(field, &path, url);
        let parsed = url.parse::<::http::Uri>().ok();
        let detail = match parsed.as_ref().and_then(::http::Uri::authority) {
            _ if !url.starts_with("https://") => "URL scheme must be https",
            Some(host) if host.as_str().contains('@') => {
                let detail = "URL must not contain a username or password";
                return self.fail(FieldError::invalid_omitted(&path, detail));
            }
            _ if url.contains('?') => "URL must not contain a query",
            _ if url.contains('#') => "URL must not contain a fragment",
            None => "must be a valid URL",
            Some(_) => return,
        };
        self.fail(FieldError::invalid(&path, url, detail));
    }

    fn issuer(&mut self, issuer: &IssuerConfig, path: &Path) {
        let IssuerConfig { url, audiences, .. } = issuer;
        self.url(path, "url", url);
        let discovery = &issuer.discovery_url;
        if !discovery.is_empty() {
            self.url(path, "discoveryURL", discovery);
            if discovery.trim_end_matches('/') == url.trim_end_matches('/') {
                let detail = "discoveryURL must be different from URL";
                self.fail(FieldError::invalid(
                    &path.child("discoveryURL"),
                    discovery,
                    detail,
                ));
            }
        }
        let list = path.child("audiences");
        if audiences.is_empty() || audiences.iter().any(String::is_empty) {
            self.fail(FieldError::required(
                &list,
                "at least one audience, and no empty one",
            ));
        }
        for (index, audience) in audiences.iter().enumerate() {
            self.unique(list.as_str(), &list.index(index), audience);
        }
        let policy = &issuer.audience_match_policy;
        if policy != "MatchAny" && (audiences.len() > 1 || !policy.is_empty()) {
            let detail = "must be MatchAny, or empty for a single audience";
            self.fail(FieldError::invalid(
                &path.child("audienceMatchPolicy"),
                policy,
                detail,
            ));
        }
        let bundle = issuer.certificate_authority.as_bytes();
        if let Err(detail) = outbound::validation::ca_bundle(bundle) {
            self.fail(FieldError::invalid_omitted(
                &path.child("certificateAuthority"),
                detail,
            ));
        }
        if !issuer.egress_selector_type.is_empty() {
            let detail = "not supported: the server connects to the issuer directly";
            self.fail(FieldError::forbidden(
                &path.child("egressSelectorType"),
                detail,
            ));
        }
    }

    /// `None` only with an error.
    fn mapping(&mut self, config: &Authenticator, path: &Path) -> Option<Mapping> {
        let mut claim_rules = Vec::new();
        let list = path.child("claimValidationRules");
        for (index, rule) in config.claim_validation_rules.iter().enumerate() {
            claim_rules.extend(self.claim_rule(rule, &list, index));
        }
        let mut user_rules = Vec::new();
        let list = path.child("userValidationRules");
        for (index, rule) in config.user_validation_rules.iter().enumerate() {
            user_rules.extend(self.condition(USER, &rule.expression, &rule.message, &list, index));
        }
        let (mappings, path) = (&config.claim_mappings, path.child("claimMappings"));
        let mut extra = Vec::new();
        for (index, mapping) in mappings.extra.iter().enumerate() {
            extra.extend(self.extra(mapping, &path.child("extra"), index));
        }
        let username = &mappings.username;
        if username.claim.is_empty() && username.expression.is_empty() {
            self.fail(FieldError::required(&path.child("username"), NEITHER));
        }
        let rules = config
            .claim_validation_rules
            .iter()
            .map(|it| &it.expression);
        let extras = mappings.extra.iter().map(|it| &it.value_expression);
        let mut sources = rules.chain(extras).chain([&username.expression]);
        if selects(&username.expression, "email")
            && !sources.any(|it| selects(it, "email_verified"))
        {
            self.fail(FieldError::invalid(
                &path.child("username.expression"),
                &username.expression,
                "claims.email_verified must be used in claimMappings.username.expression or claimMappings.extra[*].valueExpression or claimValidationRules[*].expression when claims.email is used in claimMappings.username.expression",
            ));
        }
        Some(Mapping {
            groups: self.attribute(&mappings.groups, &path.child("groups"), true),
            uid: self.attribute(&mappings.uid, &path.child("uid"), false),
            username: self.attribute(username, &path.child("username"), true)?,
            claim_rules,
            extra,
            user_rules,
        })
    }

    fn claim_rule(&mut self, rule: &ClaimRule, list: &Path, index: usize) -> Option<Rule> {
        let path = list.index(index);
        match (rule.claim.is_empty(), rule.expression.is_empty()) {
            (false, false) => self.fail(FieldError::invalid(&path, &rule.claim, BOTH)),
            (true, true) => self.fail(FieldError::required(&path, NEITHER)),
            (false, true) => {
                self.unset(&path.child("message"), &rule.message, "claim");
                self.unique(
                    list.child("claim").as_str(),
                    &path.child("claim"),
                    &rule.claim,
                );
                return Some(Rule::Claim(rule.claim.clone(), rule.required_value.clone()));
            }
            (true, false) => {
                self.unset(
                    &path.child("requiredValue"),
                    &rule.required_value,
                    "expression",
                );
                return self.condition(CLAIMS, &rule.expression, &rule.message, list, index);
            }
        }
        None
    }

    fn condition(
        &mut self,
        variable: &'static str,
        source: &str,
        message: &str,
        list: &Path,
        index: usize,
    ) -> Option<Rule> {
        let path = list.index(index).child("expression");
        self.unique(list.as_str(), &path, source);
        let expression = self.compile(variable, source, &path)?;
        if *expression.program.result_type() != Type::BOOL {
            self.fail(FieldError::invalid(&path, source, "must evaluate to bool"));
        }
        Some(Rule::Expression(expression, message.to_owned()))
    }

    fn attribute(&mut self, config: &Attribute, path: &Path, has_prefix: bool) -> Option<Source> {
        let prefix = path.child("prefix");
        let takes_prefix = has_prefix && !config.claim.is_empty();
        if takes_prefix && config.prefix.is_none() {
            let detail = "prefix is required when claim is set. It can be set to an empty string to disable prefixing";
            self.fail(FieldError::required(&prefix, detail));
        } else if !takes_prefix && config.prefix.as_ref().is_some_and(|it| !it.is_empty()) {
            let detail = "may be specified only with the claim of username or groups";
            self.fail(FieldError::forbidden(&prefix, detail));
        }
        match (config.claim.is_empty(), config.expression.is_empty()) {
            (true, true) => None,
            (false, false) => {
                self.fail(FieldError::invalid(path, &config.claim, BOTH));
                None
            }
            (false, true) => Some(Source::Claim {
                name: config.claim.clone(),
                prefix: config.prefix.clone().unwrap_or_default(),
            }),
            (true, false) => self
                .compile(CLAIMS, &config.expression, &path.child("expression"))
                .map(Source::Expression),
        }
    }

    fn extra(&mut self, extra: &Extra, list: &Path, index: usize) -> Option<(String, Source)> {
        let (key, path) = (&extra.key, list.index(index));
        self.unique(list.as_str(), &path.child("key"), key);
        let (domain, name) = key.split_once('/').unwrap_or_default();
        let is_path =
            |it: char| matches!(it, 'a'..='z' | '0'..='9') || "/-._~%!$&'()*+,;=:".contains(it);
        let is_under = |parent: &str| format!(".{domain}").ends_with(parent);
        if name.is_empty()
            || !name.chars().all(is_path)
            || !names::dns1123_subdomain(domain).is_empty()
        {
            let detail = "must be a lowercase domain-prefixed path (such as \"acme.io/foo\")";
            self.fail(FieldError::invalid(&path.child("key"), key, detail));
        } else if is_under(".k8s.io") || is_under(".kubernetes.io") {
            let detail =
                "k8s.io, kubernetes.io and their subdomains are reserved for Kubernetes use";
            self.fail(FieldError::invalid(&path.child("key"), key, detail));
        }
        let value = self.compile(
            CLAIMS,
            &extra.value_expression,
            &path.child("valueExpression"),
        )?;
        Some((key.clone(), Source::Expression(value)))
    }

    fn compile(&mut self, variable: &'static str, source: &str, path: &Path) -> Option<Expression> {
        if source.is_empty() {
            self.fail(FieldError::required(path, ""));
            return None;
        }
        let declared = match variable {
            USER => user_type(),
            _ => Type::map(Type::DYN),
        };
        match Env::new().variable(variable, declared).compile(source) {
            Ok(program) => Some(Expression {
                source: source.to_owned(),
                program,
            }),
            Err(error) => {
                let detail = format!("compilation failed: {error}");
                self.fail(FieldError::invalid(path, source, detail));
                None
            }
        }
    }
}

/// Whether the text of an expression has `claims.NAME` or `claims.?NAME`.
fn selects(source: &str, name: &str) -> bool {
    source.split("claims.").skip(1).any(|rest| {
        let mut words = rest
            .trim_start_matches('?')
            .split(|it: char| !it.is_alphanumeric() && it != '_');
        words.next() == Some(name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_scalar_is_a_string_and_a_repeated_key_is_refused_in_one_line() {
        let comments = "  # a comment\n".repeat(40);
        let text = format!(
            "apiVersion: {}\nkind: {KIND}\njwt:\n{comments}\
            - issuer: {{url: 'https://a.example', audiences: [010]}}\n  \
            claimMappings: {{username: {{claim: sub, prefix: ''}}}}\n",
            API_VERSIONS[0]
        );
        assert!(parse(&text).unwrap().contains_key("https://a.example"));
        let error = parse("kind: a\nkind: b").err().unwrap().to_string();
        assert_eq!(
            error,
            "duplicate mapping key `kind` is not allowed here at line 2, column 1"
        );
    }
}
