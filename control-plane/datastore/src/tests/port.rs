//! Ports for servers that a test starts, in this process or as another one.
//!
//! Tests of the control plane use this file too.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU32, Ordering};

/// A port of 127.0.0.1 that is still free when the server begins to listen. The kernel gives those from
/// 32768 on to whoever asks for any, clients among them; and programs of tests run side by side.
pub(crate) fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let number = std::process::id() % 200 * 100 + NEXT.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(10_000 + number % 20_000).unwrap();
        // The UDP port of the same number is a lock against other test processes, held until this one exits.
        if let Ok(lock) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
            && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
        {
            std::mem::forget(lock);
            return port;
        }
    }
}
