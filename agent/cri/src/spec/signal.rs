//! Stop signals: CRI's enum and the runtime's names.

use pintle_runtime::signal_number;

use crate::v1::Signal;

/// The runtime's name of a signal; `None` for the image's own.
pub(super) fn name(signal: Signal) -> Option<String> {
    let name = match signal {
        Signal::RuntimeDefault => return None,
        Signal::Sigcld => "SIGCHLD",
        Signal::Sigiot => "SIGABRT",
        Signal::Sigpoll => "SIGIO",
        other => other.as_str_name(),
    };
    Some(name.replace("PLUS", "+").replace("MINUS", "-"))
}

/// The signal that stops a container.
pub(crate) fn reported(stop_signal: Option<&str>) -> Signal {
    let Some(number) = stop_signal.and_then(signal_number) else {
        return Signal::Sigterm;
    };
    let mut all = (1..).map_while(|value: i32| Signal::try_from(value).ok());
    let same = all.find(|it| name(*it).as_deref().and_then(signal_number) == Some(number));
    same.unwrap_or(Signal::RuntimeDefault)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_signal_has_a_number_and_is_reported_as_one_with_that_number() {
        let number = |signal| signal_number(&name(signal).unwrap());
        for value in 1..=i32::from(Signal::Sigrtmax) {
            let signal = Signal::try_from(value).unwrap();
            assert!(number(signal).is_some(), "{signal:?}");
            assert_eq!(number(reported(name(signal).as_deref())), number(signal));
        }
        assert_eq!(reported(Some("3")), Signal::Sigquit);
        assert_eq!(reported(None), Signal::Sigterm);
    }
}
