//! Signal names as images and pods write them.

/// Number of a signal by name (`SIGQUIT`, `quit`, `SIGRTMIN+3`) or number.
pub fn signal_number(name: &str) -> Option<i32> {
    // As programs built with glibc number them, and containerd.
    const RTMIN: i32 = 34;
    const RTMAX: i32 = 64;
    let name = name.trim().to_ascii_uppercase();
    if let Ok(number) = name.parse() {
        return (1..=RTMAX).contains(&number).then_some(number);
    }
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let offset = |prefix: &str| name.strip_prefix(prefix)?.parse::<u8>().ok().map(i32::from);
    let realtime = match name {
        "CLD" => return Some(libc::SIGCHLD),
        "IOT" => return Some(libc::SIGABRT),
        "POLL" => return Some(libc::SIGIO),
        "RTMIN" => Some(RTMIN),
        "RTMAX" => Some(RTMAX),
        _ => offset("RTMIN+")
            .map(|offset| RTMIN + offset)
            .or_else(|| Some(RTMAX - offset("RTMAX-")?)),
    };
    let named = format!("SIG{name}").parse::<nix::sys::signal::Signal>();
    realtime
        .filter(|number| (RTMIN..=RTMAX).contains(number))
        .or(named.ok().map(|signal| signal as i32))
}

#[cfg(test)]
mod tests {
    use super::signal_number;

    #[test]
    fn signals() {
        for (name, number) in [
            ("SIGQUIT", Some(3)),
            ("QUIT", Some(3)),
            ("9", Some(9)),
            ("sigwinch", Some(28)),
            ("SIGRTMIN", Some(34)),
            ("SIGRTMIN+3", Some(37)),
            ("RTMAX-1", Some(63)),
            ("SIGRTMIN+31", None),
            ("0", None),
            ("SIGNOPE", None),
        ] {
            assert_eq!(signal_number(name), number, "{name}");
        }
    }
}
