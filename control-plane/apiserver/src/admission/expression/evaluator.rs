//! Runs the synchronous CEL interpreter from async code.
//!
//! Expressions have no side effects, so a job is simply started again when it cannot go on: after the
//! authorizers have decided a check, or off the runtime's workers when it turns out to be long.

use std::cell::Cell;
use std::collections::HashMap;
use std::num::NonZero;
use std::sync::LazyLock;

use pintle_api::access::{Access, Decision};
use pintle_api::auth::authorize::Authorizers;
use pintle_api::auth::{GROUP_SERVICE_ACCOUNTS, SERVICE_ACCOUNT_PREFIX, UserInfo};
use pintle_cel::{Bindings, Check, EvalError};
use pintle_kube_types::lookup::text;
use serde_json::Value;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

use super::Expression;

/// The cost that a job may incur on a worker thread of the runtime.
const INLINE_COST: u64 = 20_000;
/// What starting a job counts as, so that many trivial ones yield too.
const JOB_COST: u64 = 500;

/// Long jobs get at most half of the cores.
static LONG_JOBS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    Semaphore::new(cores.div_ceil(2))
});

/// The values of the variables. An absent object is null.
#[derive(Clone, Copy)]
pub(crate) struct Activation<'a> {
    pub(crate) request: &'a Value,
    pub(crate) object: &'a Value,
    pub(crate) old: &'a Value,
    pub(crate) params: &'a Value,
    pub(crate) namespace: &'a Value,
    pub(crate) variables: &'a [(String, Expression)],
}

impl<'a> Activation<'a> {
    pub(crate) fn new(request: &'a Value, object: &'a Value, old: &'a Value) -> Self {
        Self {
            request,
            object,
            old,
            params: &Value::Null,
            namespace: &Value::Null,
            variables: &[],
        }
    }
}

/// Why an expression has no result, in Kubernetes' words.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    Expression(String),
    /// The expressions that share a budget have used it up.
    #[error("{}", EvalError::Budget)]
    Budget,
}

/// Why a job has to be started again. Jobs only pass it on.
pub(crate) enum Interrupt {
    Long,
    Pending(Box<Check>),
}

/// One attempt of a job.
pub(crate) struct Session<'s> {
    decide: &'s dyn Fn(&Check) -> Option<pintle_cel::Decision>,
    /// The cost that the attempt may still incur.
    allowance: Cell<u64>,
}

impl Session<'_> {
    /// Binds the variables. A policy's own variables are evaluated at most once per binding.
    pub(crate) fn bind<'a>(&'a self, activation: Activation<'a>) -> Bindings<'a> {
        let json = pintle_cel::Value::json;
        let request = activation.request;
        let owned = |value: &Value| text(value).to_owned();
        let request_resource = Check {
            group: owned(&request["requestResource"]["group"]),
            resource: owned(&request["requestResource"]["resource"]),
            subresource: owned(&request["requestSubResource"]),
            namespace: owned(&request["namespace"]),
            name: owned(&request["name"]),
            ..Check::default()
        };
        let variables = activation.variables.iter().map(|(name, expression)| {
            let program = expression.program.as_ref().map_err(String::as_str);
            (name.as_str(), program)
        });
        Bindings::new()
            .bind("request", json(request))
            .bind("object", json(activation.object))
            .bind("oldObject", json(activation.old))
            .bind("params", json(activation.params))
            .bind("namespaceObject", json(activation.namespace))
            .bind("authorizer", pintle_cel::Value::authorizer())
            .bind(
                "authorizer.requestResource",
                pintle_cel::Value::resource_check(request_resource),
            )
            .variables(variables)
            .authorizer(self.decide)
    }

    /// Evaluates an expression and subtracts its cost from `budget`.
    pub(crate) fn eval<'a>(
        &self,
        expression: &'a Expression,
        bindings: &Bindings<'a>,
        budget: &mut u64,
    ) -> Result<Result<pintle_cel::Value<'a>, Failure>, Interrupt> {
        let failed = |message| Ok(Err(Failure::Expression(message)));
        let program = match &expression.program {
            Ok(program) => program,
            Err(detail) => return failed(format!("compilation error: {detail}")),
        };
        let allowance = self.allowance.get();
        let (granted, is_capped) = (allowance.min(*budget), allowance < *budget);
        let mut left = granted;
        let result = program.eval(bindings, &mut left);
        self.allowance.set(allowance - (granted - left));
        *budget -= granted - left;
        match result {
            Ok(value) => Ok(Ok(value)),
            Err(EvalError::Pending(check)) => Err(Interrupt::Pending(check)),
            Err(EvalError::Budget) if is_capped => Err(Interrupt::Long),
            Err(EvalError::Budget) => Ok(Err(Failure::Budget)),
            Err(error) => {
                let source = &expression.source;
                failed(format!("expression '{source}' resulted in error: {error}"))
            }
        }
    }
}

/// Runs the jobs of one request, and caches the authorizers' decisions between them.
pub(crate) struct Evaluator<'a> {
    user: &'a UserInfo,
    authorizers: &'a Authorizers,
    decisions: HashMap<Check, pintle_cel::Decision>,
    /// The cost since the task last yielded.
    spent: u64,
}

impl<'a> Evaluator<'a> {
    pub(crate) fn new(user: &'a UserInfo, authorizers: &'a Authorizers) -> Self {
        Self {
            user,
            authorizers,
            decisions: HashMap::new(),
            spent: 0,
        }
    }

    /// Runs a job, as often as it takes. Its budgets bound the number of attempts.
    pub(crate) async fn run<T>(&mut self, job: impl Fn(&Session<'_>) -> Result<T, Interrupt>) -> T {
        let mut is_long = false;
        loop {
            if self.spent >= INLINE_COST {
                self.spent = 0;
                tokio::task::yield_now().await;
            }
            let outcome = if is_long {
                let _permit = LONG_JOBS.acquire().await;
                off_runtime(|| self.attempt(&job, u64::MAX))
            } else {
                self.attempt(&job, INLINE_COST)
            };
            match outcome {
                Ok(result) => return result,
                Err(Interrupt::Long) => is_long = true,
                Err(Interrupt::Pending(check)) => {
                    let decision = self.decide(&check).await;
                    self.decisions.insert(*check, decision);
                }
            }
        }
    }

    fn attempt<T>(&mut self, job: &impl Fn(&Session<'_>) -> T, allowance: u64) -> T {
        let decisions = &self.decisions;
        let session = Session {
            decide: &|check| decisions.get(check).cloned(),
            allowance: Cell::new(allowance),
        };
        let result = job(&session);
        self.spent += JOB_COST + (allowance - session.allowance.get());
        result
    }

    async fn decide(&self, check: &Check) -> pintle_cel::Decision {
        fn set(text: &str) -> Option<&str> {
            Some(text).filter(|text| !text.is_empty())
        }
        // As in Kubernetes, without `system:authenticated`.
        let service_account = check.service_account.as_ref().map(|(namespace, name)| {
            let group = format!("{GROUP_SERVICE_ACCOUNTS}:{namespace}");
            let name = format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}");
            UserInfo::new(name, &[GROUP_SERVICE_ACCOUNTS, &group])
        });
        let user = service_account.as_ref().unwrap_or(self.user);
        let access = match &check.path {
            Some(path) => Access::path(user, &check.verb, path),
            // No authorizer decides by a label selector.
            None => Access {
                version: "*",
                subresource: set(&check.subresource),
                namespace: set(&check.namespace),
                name: set(&check.name),
                field_selector: &check.field_selector,
                ..Access::resource(user, &check.verb, &check.group, &check.resource)
            },
        };
        let (allowed, reason) = match self.authorizers.decide(&access).await {
            Decision::Allow(reason) => (true, reason),
            Decision::Deny(reason) | Decision::NoOpinion(reason) => (false, reason),
        };
        pintle_cel::Decision {
            allowed,
            reason,
            error: None,
        }
    }
}

/// Hands the worker's other tasks to another thread while `work` runs. Only tests have a runtime without workers.
fn off_runtime<T>(work: impl FnOnce() -> T) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_long_job() {
        let request = tokio::spawn(async {
            let (user, authorizers) = (UserInfo::apiserver(), Authorizers::new(Vec::new()));
            let mut evaluator = Evaluator::new(&user, &authorizers);
            let run = evaluator.run(|session| {
                if session.allowance.get() == INLINE_COST {
                    return Err(Interrupt::Long);
                }
                let (sender, receiver) = mpsc::channel();
                tokio::spawn(async move { sender.send(()) });
                Ok(receiver.recv_timeout(Duration::from_secs(30)))
            });
            run.await
        });
        assert_eq!(request.await.unwrap(), Ok(()));
    }
}
