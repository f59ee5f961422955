//! Repeats a call that failed because the container's AppArmor profile was removed from the kernel.

use pintle_shim::protocol::CallError;

use crate::types::{ProfileLoader, RuntimeError};

/// Shims of all releases report a missing profile under this step, before the program has started.
const STEP: &str = "set AppArmor profile";

pub(super) async fn reloading<T, F: Future<Output = Result<T, RuntimeError>>>(
    loader: Option<&dyn ProfileLoader>,
    attempt: impl Fn() -> F,
) -> Result<T, RuntimeError> {
    match (attempt().await, loader) {
        (Err(RuntimeError::Refused(CallError::Setup { step, .. })), Some(loader))
            if step == STEP =>
        {
            loader.reload().await;
            attempt().await
        }
        (outcome, _) => outcome,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[derive(Debug, Default)]
    struct Loads(AtomicU32);

    impl ProfileLoader for Loads {
        fn reload(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async {})
        }
    }

    #[tokio::test]
    async fn only_a_missing_profile_is_reloaded_and_only_once() {
        for (step, needed, expected) in [
            (STEP, 0, (true, 0)),
            (STEP, 1, (true, 1)),
            (STEP, 2, (false, 1)),
            ("set user", 1, (false, 0)),
        ] {
            let loads = Loads::default();
            let count = || loads.0.load(Ordering::Relaxed);
            let attempt = || {
                let (step, message) = (step.to_owned(), String::new());
                let refusal = RuntimeError::Refused(CallError::Setup { step, message });
                std::future::ready((count() >= needed).then_some(()).ok_or(refusal))
            };
            let outcome = reloading(Some(&loads), attempt).await;
            assert_eq!((outcome.is_ok(), count()), expected);
        }
    }
}
