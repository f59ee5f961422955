//! From the verified claims of a token to a user: the claim rules, the mappings and the user rules.

use pintle_cel::{Bindings, Program, Type};
use serde_json::{Value, json};

use super::TokenError;
use crate::auth::authenticate::{GROUP_UNAUTHENTICATED, USER_ANONYMOUS};
use crate::auth::{GROUP_AUTHENTICATED, UserInfo};

pub(super) const CLAIMS: &str = "claims";
pub(super) const USER: &str = "user";
const LIST: &str = "a string or a list of strings";

/// The type of `user`.
pub(super) fn user_type() -> Type {
    let fields = [
        ("username", Type::STRING),
        ("uid", Type::STRING),
        ("groups", Type::list(Type::STRING)),
        ("extra", Type::map(Type::list(Type::STRING))),
    ];
    Type::object("kubernetes.UserInfo", fields)
}

pub(super) struct Expression {
    pub(super) source: String,
    pub(super) program: Program,
}

impl Expression {
    fn eval(&self, variable: &'static str, value: &Value) -> Result<Value, TokenError> {
        let bindings = Bindings::new().bind(variable, pintle_cel::Value::json(value));
        let mut budget = pintle_cel::RUNTIME_BUDGET;
        let result = self.program.eval(&bindings, &mut budget);
        let json = result.and_then(|result| result.to_json());
        json.map_err(|error| TokenError::Evaluation(self.source.clone(), error.to_string()))
    }
}

/// Where an attribute of the user comes from.
pub(super) enum Source {
    Claim { name: String, prefix: String },
    Expression(Expression),
}

impl Source {
    /// The value, and the prefix of its strings.
    fn read(&self, claims: &Value) -> Result<(Value, &str), TokenError> {
        match self {
            Self::Claim { name, prefix } => Ok((claims[name].clone(), prefix)),
            Self::Expression(expression) => Ok((expression.eval(CLAIMS, claims)?, "")),
        }
    }

    fn expected(&self, what: &str) -> TokenError {
        match self {
            Self::Claim { name, .. } => TokenError::Claim(name.clone(), what.to_owned()),
            Self::Expression(it) => {
                TokenError::Evaluation(it.source.clone(), format!("expected {what}"))
            }
        }
    }

    fn one(&self, claims: &Value, may_be_empty: bool) -> Result<String, TokenError> {
        match self.read(claims)? {
            (Value::String(text), prefix) if may_be_empty || !text.is_empty() => {
                Ok(format!("{prefix}{text}"))
            }
            _ if may_be_empty => Err(self.expected("a string")),
            _ => Err(self.expected("a non-empty string")),
        }
    }

    fn many(&self, claims: &Value) -> Result<Vec<String>, TokenError> {
        let (value, prefix) = self.read(claims)?;
        if let Self::Claim { name, .. } = self
            && value.is_null()
            && claims["_claim_names"].get(name).is_some()
        {
            return Err(self.expected("it in the token; distributed claims are not supported"));
        }
        let values = strings(&value).ok_or_else(|| self.expected(LIST))?;
        Ok(values.iter().map(|it| format!("{prefix}{it}")).collect())
    }
}

/// The non-empty strings of `null`, a string or a list of strings.
pub(super) fn strings(value: &Value) -> Option<Vec<String>> {
    let items = match value {
        Value::Null => &[],
        Value::Array(items) => items.as_slice(),
        one => std::slice::from_ref(one),
    };
    let items = items.iter().filter(|item| item.as_str() != Some(""));
    items.map(|item| Some(item.as_str()?.to_owned())).collect()
}

pub(super) enum Rule {
    /// A claim and its required value.
    Claim(String, String),
    /// A condition and its message.
    Expression(Expression, String),
}

impl Rule {
    fn check(&self, variable: &'static str, value: &Value) -> Result<(), TokenError> {
        match self {
            Self::Claim(name, required) if value[name] == *required => Ok(()),
            Self::Claim(name, required) => {
                Err(TokenError::Claim(name.clone(), format!("{required:?}")))
            }
            Self::Expression(it, _) if it.eval(variable, value)? == Value::Bool(true) => Ok(()),
            Self::Expression(it, message) => {
                Err(TokenError::Rule(it.source.clone(), message.clone()))
            }
        }
    }
}

pub(super) struct Mapping {
    pub(super) claim_rules: Vec<Rule>,
    pub(super) username: Source,
    pub(super) groups: Option<Source>,
    pub(super) uid: Option<Source>,
    pub(super) extra: Vec<(String, Source)>,
    pub(super) user_rules: Vec<Rule>,
}

impl Mapping {
    pub(super) fn user(&self, claims: &Value) -> Result<UserInfo, TokenError> {
        for rule in &self.claim_rules {
            rule.check(CLAIMS, claims)?;
        }
        let mut user = UserInfo::new(self.username.one(claims, false)?, &[]);
        if matches!(&self.username, Source::Claim { name, .. } if name == "email")
            && claims.get("email_verified").is_some_and(|it| *it != true)
        {
            return Err(TokenError::Claim("email_verified".into(), "true".into()));
        }
        if let Some(groups) = &self.groups {
            user.groups = groups.many(claims)?;
        }
        if let Some(uid) = &self.uid {
            user.uid = uid.one(claims, true)?;
        }
        if let Some(id) = claims["jti"].as_str().filter(|id| !id.is_empty()) {
            let key = "authentication.kubernetes.io/credential-id".to_owned();
            user.extra.insert(key, vec![format!("JTI={id}")]);
        }
        for (key, source) in &self.extra {
            user.extra.insert(key.clone(), source.many(claims)?);
        }
        user.extra.retain(|_, values| !values.is_empty());
        if !self.user_rules.is_empty() {
            let fields = json!({
                "username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra,
            });
            for rule in &self.user_rules {
                rule.check(USER, &fields)?;
            }
        }
        if user.name != USER_ANONYMOUS
            && !user.in_group(GROUP_AUTHENTICATED)
            && !user.in_group(GROUP_UNAUTHENTICATED)
        {
            user.groups.push(GROUP_AUTHENTICATED.to_owned());
        }
        Ok(user)
    }
}
