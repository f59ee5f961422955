//! Sockets that talk with an endpoint by way of its Service when that endpoint goes away.

use std::io::{self, BufRead, BufReader, ErrorKind, Lines, Read};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdout, Command, Stdio};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use pintle_lab::{Netns, Probe};

use crate::harness::node::{Node, PATIENCE, text};
use crate::virtual_machine::datagram;

/// Has one connected socket, which it keeps: it sends again and again, and prints the answers.
const PROCESS: &str = "exec 3<>/dev/udp/$0/53; cat <&3 & while sleep 0.1; do echo >&3; done";

/// Sockets of each kind, somewhere, of which each has the same endpoint.
pub(crate) struct Client {
    service: IpAddr,
    /// Nothing is said on it.
    connection: TcpStream,
    /// Names the Service with each datagram.
    unconnected: UdpSocket,
    process: Child,
    /// What the process prints.
    answers: Lines<BufReader<ChildStdout>>,
}

impl Client {
    /// Has them ask a Service that has one endpoint, which answers datagrams with its name. The calling thread is on
    /// the node that they are on.
    pub(crate) fn new(server: &Node, place: &Netns, service: IpAddr, endpoint: &str) -> Self {
        server.wait(&format!("{endpoint} answers at {service}"), |_| {
            place
                .run(move || datagram((service, 53).into()))
                .is_ok_and(|name| name.trim() == endpoint)
        });
        let unconnected = place.run(move || Probe::socket_for(service).unwrap());
        server.wait("it answers who is not connected", |_| {
            answer_to(&unconnected, service).is_ok_and(|name| name == endpoint)
        });
        let mut process = Command::new("bash");
        process.args(["-c", PROCESS, &service.to_string()]);
        process.process_group(0).stdout(Stdio::piped());
        let mut process = place.run(move || process.spawn().unwrap());
        let mut answers = BufReader::new(process.stdout.take().unwrap()).lines();
        assert_eq!(answers.next().unwrap().unwrap(), endpoint);
        Self {
            service,
            connection: place.run(move || TcpStream::connect((service, 80)).unwrap()),
            unconnected,
            process,
            answers,
        }
    }

    /// The endpoint goes, or has gone, and there is another one: datagrams go on to that, and the connection ends.
    pub(crate) fn check_departure(mut self, server: &Node, [gone, other]: [&str; 2]) {
        // It goes on until then, or until the run's time is up.
        let mut answers = self.answers.by_ref().map(Result::unwrap);
        assert_eq!(answers.find(|name| name != gone).as_deref(), Some(other));
        server.wait("the other one answers who is not connected", |_| {
            answer_to(&self.unconnected, self.service).is_ok_and(|name| name == other)
        });
        self.connection.set_read_timeout(Some(PATIENCE)).unwrap();
        // What it has said before is of no interest.
        let end = self.connection.read_to_end(&mut Vec::new());
        let has_ended = !matches!(&end, Err(error) if error.kind() == ErrorKind::WouldBlock);
        assert!(has_ended, "{end:?}");
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Ok(group) = i32::try_from(self.process.id()) {
            // It may have ended by itself.
            _ = killpg(Pid::from_raw(group), Signal::SIGKILL);
            drop(self.process.wait());
        }
    }
}

/// Who answers a socket that is connected to nobody. To the socket it is the Service.
fn answer_to(socket: &UdpSocket, service: IpAddr) -> io::Result<String> {
    let service = SocketAddr::new(service, 53);
    socket.send_to(b"\n", service)?;
    let mut answer = [0; 32];
    let (length, from) = socket.recv_from(&mut answer)?;
    assert_eq!(from, service);
    Ok(text(&answer[..length]).trim().to_owned())
}
