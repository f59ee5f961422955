//! A minimal DNS client and nameserver, for A records.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

pub const CLUSTER_DNS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 96, 0, 10)), 53);
pub const API_NAME: &str = "kubernetes.default.svc.cluster.local";
pub const API_IP: [u8; 4] = [10, 96, 0, 1];

const HEADER: [u8; 12] = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
const TIMEOUT: Duration = Duration::from_secs(30);

fn query(name: &str) -> Vec<u8> {
    let mut query = HEADER.to_vec();
    for label in name.split('.') {
        query.push(label.len().try_into().unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    query
}

fn address(response: &[u8]) -> io::Result<[u8; 4]> {
    let has_one_record = response.get(6..12) == Some(&[0, 1, 0, 0, 0, 0]);
    let address = response.last_chunk().filter(|_| has_one_record);
    address
        .copied()
        .ok_or_else(|| io::Error::other(format!("no address in {response:?}")))
}

/// Sends a query over UDP, once. The result waits for the response.
pub fn send(
    server: SocketAddr,
    name: &str,
) -> io::Result<impl FnOnce() -> io::Result<[u8; 4]> + use<>> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.connect(server)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&query(name))?;
    Ok(move || {
        let mut response = [0; 512];
        let length = socket.recv(&mut response)?;
        address(&response[..length])
    })
}

pub fn resolve(server: SocketAddr, name: &str) -> io::Result<[u8; 4]> {
    send(server, name)?()
}

fn resolve_tcp(server: SocketAddr, name: &str) -> io::Result<[u8; 4]> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let query = query(name);
    let mut length = u16::try_from(query.len()).unwrap().to_be_bytes();
    stream.write_all(&[&length[..], &query].concat())?;
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut response)?;
    address(&response)
}

/// Cluster DNS answers the calling thread over UDP and TCP.
pub fn serves_cluster_names() -> Result<()> {
    ensure!(resolve(CLUSTER_DNS, API_NAME).context("UDP")? == API_IP);
    ensure!(resolve_tcp(CLUSTER_DNS, API_NAME).context("TCP")? == API_IP);
    Ok(())
}

/// Answers every query with `address` and a TTL of zero, until the process ends.
pub fn serve(socket: UdpSocket, address: [u8; 4]) {
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((_, client)) = socket.recv_from(&mut query) {
            let question = &query[HEADER.len()..];
            let end = question.iter().position(|byte| *byte == 0).unwrap() + 5;
            let header = [query[0], query[1], 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4];
            let response = [&header[..], &question[..end], &record, &address].concat();
            let _client_reports = socket.send_to(&response, client);
        }
    });
}
