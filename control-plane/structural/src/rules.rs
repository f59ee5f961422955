//! `x-kubernetes-validations`: CEL rules, compiled at first use.

use std::sync::OnceLock;

use pintle_cel::{CompileError, Env, Program, Type};
use pintle_kube_types::field::ErrorType;
use pintle_kube_types::{ErrorList, FieldError, Path};
use serde_json::Value;

use self::declare::Declared;
use crate::json::Json;
use crate::node::Node;
use crate::props::Props;
use crate::report::{At, MAX_ERRORS};

mod declare;
mod evaluate;

pub(crate) use declare::MAX_REQUEST_BYTES;
pub(crate) use evaluate::Evaluator;

/// Evaluates the rules for a write that has these other errors. Returns the failures that were ratcheted.
pub(crate) fn validate(
    root: &Node,
    new: Json<'_>,
    old: Option<Json<'_>>,
    errors: &mut ErrorList,
) -> Vec<String> {
    use ErrorType::{NotSupported, Required, TooLong, TooMany, TypeInvalid};
    // Rules rely on types and required fields, and their cost estimate on sizes.
    if errors.iter().any(|error| {
        matches!(
            error.kind,
            NotSupported | Required | TooLong | TooMany | TypeInvalid
        )
    }) || errors.len() >= MAX_ERRORS
    {
        let detail = "some validation rules were not checked because the object was invalid; correct the existing errors to complete validation";
        errors.push(FieldError::invalid(&Path::root(), Value::Null, detail));
        return Vec::new();
    }
    let mut evaluator = Evaluator::new(true);
    // If a cost limit ends the evaluation, an error says so.
    evaluator.run(root, new, old, &At::ROOT).continue_value();
    errors.extend(evaluator.errors.into_list());
    evaluator
        .ratcheted
        .kept
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// The rules of one schema.
#[derive(Debug)]
pub(crate) struct Rules {
    pub(crate) list: Box<[Rule]>,
    /// The schema is the root or an embedded resource.
    is_resource: bool,
    /// The type of `self`; `None` if CEL has none for the schema.
    declared: OnceLock<Option<Declared>>,
}

#[derive(Debug)]
pub(crate) struct Rule {
    source: Box<str>,
    message: Box<str>,
    message_source: Option<Box<str>>,
    field_path: Option<Box<str>>,
    reason: ErrorType,
    optional_old_self: bool,
    /// An error is the detail that Kubernetes gives.
    program: OnceLock<Result<Program, String>>,
    message_program: OnceLock<Result<Program, String>>,
}

impl Rules {
    pub(crate) fn new(props: Props<'_>, is_resource: bool) -> Option<Self> {
        let list: Box<[Rule]> = props
            .schemas("x-kubernetes-validations")
            .map(|(_, rule)| Rule::new(rule))
            .collect();
        (!list.is_empty()).then(|| Self {
            list,
            is_resource,
            declared: OnceLock::new(),
        })
    }

    /// `node` is the schema that has these rules.
    pub(crate) fn declared(&self, node: &Node) -> Option<&Declared> {
        self.declared
            .get_or_init(|| Declared::new(node, self.is_resource))
            .as_ref()
    }
}

impl Rule {
    fn new(props: Props<'_>) -> Self {
        let reason = [
            ErrorType::Required,
            ErrorType::Forbidden,
            ErrorType::Duplicate,
        ]
        .into_iter()
        .find(|kind| kind.reason() == props.text("reason"));
        Self {
            source: props.text("rule").into(),
            message: props.text("message").trim().into(),
            message_source: props.optional_text("messageExpression").map(Into::into),
            field_path: props.optional_text("fieldPath").map(Into::into),
            reason: reason.unwrap_or(ErrorType::Invalid),
            optional_old_self: props.flag("optionalOldSelf"),
            program: OnceLock::new(),
            message_program: OnceLock::new(),
        }
    }

    pub(crate) fn program(&self, declared: &Declared) -> Result<&Program, &str> {
        let compiled = self
            .program
            .get_or_init(|| match self.compile(&self.source, declared) {
                Ok(program) if *program.result_type() == Type::BOOL => Ok(program),
                Ok(_) => Err("cel expression must evaluate to a bool".to_owned()),
                Err(CompileError::Check(error)) => Err(format!("compilation failed: {error}")),
                Err(CompileError::Instantiation(error)) => {
                    Err(format!("program instantiation failed: {error}"))
                }
            });
        compiled.as_ref().map_err(String::as_str)
    }

    /// The `messageExpression`, if the rule has one.
    pub(crate) fn message_program(&self, declared: &Declared) -> Option<Result<&Program, &str>> {
        let source = self.message_source.as_ref()?;
        let compiled = self
            .message_program
            .get_or_init(|| match self.compile(source, declared) {
                Ok(program) if *program.result_type() == Type::STRING => Ok(program),
                Ok(_) => Err("messageExpression must evaluate to a string".to_owned()),
                Err(CompileError::Check(error)) => {
                    Err(format!("messageExpression compilation failed: {error}"))
                }
                Err(CompileError::Instantiation(error)) => {
                    Err(format!("messageExpression instantiation failed: {error}"))
                }
            });
        Some(compiled.as_ref().map_err(String::as_str))
    }

    fn compile(&self, source: &str, declared: &Declared) -> Result<Program, CompileError> {
        let new = declared.cel.clone();
        let old = if self.optional_old_self {
            Type::optional(new.clone())
        } else {
            new.clone()
        };
        Env::new()
            .variable("self", new)
            .variable("oldSelf", old)
            .compile(source)
    }

    /// How errors name the rule.
    fn label(&self) -> &str {
        if self.message.is_empty() {
            self.source.trim()
        } else {
            &self.message
        }
    }
}
