//! The route that commands take under the proxy variables. `pintle-tls` tests each form of `NO_PROXY`.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use pintle_lab::Wait;

use crate::harness::node::pintle_binary;

/// Not loopback, which never has a proxy.
const HOST: &str = "198.18.0.1";

/// Whether the command's first connection goes to the proxy. `PORT` in `no_proxy` is the server's port.
fn is_proxied(arguments: &str, no_proxy: &str) -> bool {
    let [server, proxy] = [0; 2].map(|port| TcpListener::bind((HOST, port)).unwrap());
    let (dir, address) = (tempfile::tempdir().unwrap(), server.local_addr().unwrap());
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    let root = dir.path().display();
    write("s3.env", "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n");
    let s3 = format!("{{endpoint: 'http://{address}', credentialsFile: {root}/s3.env}}");
    write(
        "config",
        &format!("backup: {{destination: 's3://bucket', keyFile: {root}/key, s3: {s3}}}"),
    );
    let cluster = format!("{{name: c, cluster: {{server: 'https://{address}'}}}}");
    let context = "{name: x, context: {cluster: c}}";
    write(
        "kubeconfig",
        &format!("{{current-context: x, clusters: [{cluster}], contexts: [{context}]}}"),
    );
    let pintle = |arguments: &str| {
        let (mut command, proxy) = (Command::new(pintle_binary()), proxy.local_addr().unwrap());
        command
            .args(arguments.split(' '))
            .current_dir(&dir)
            .env_clear();
        command.envs(["PINTLE_DATA_DIR", "PINTLE_RUN_DIR"].map(|it| (it, dir.path().join(it))));
        command.envs(["HTTP_PROXY", "HTTPS_PROXY"].map(|it| (it, proxy.to_string())));
        command.env(
            "NO_PROXY",
            no_proxy.replace("PORT", &address.port().to_string()),
        );
        command.spawn().unwrap()
    };
    assert!(pintle("backup keygen key").wait().unwrap().success());
    let accept = |listener: &TcpListener| {
        listener
            .set_nonblocking(true)
            .and_then(|()| listener.accept())
    };
    let mut child = pintle(arguments);
    let first = Wait::default().retry("a connection", || {
        Ok(accept(&proxy)
            .map(|_| true)
            .or_else(|_| accept(&server).map(|_| false))?)
    });
    child.kill().unwrap();
    child.wait().unwrap();
    first.unwrap()
}

#[test]
fn no_proxy_exempts_a_bucket_and_an_api_server_by_host_and_port() {
    let Some(()) = pintle_lab::root_or_skip() else {
        return;
    };
    let netns = pintle_lab::Netns::new().unwrap();
    netns.ip(&format!("address add {HOST} dev lo")).unwrap();
    netns.run(|| {
        for arguments in [
            "backup list --config config",
            "why -A --kubeconfig kubeconfig",
        ] {
            assert!(is_proxied(arguments, &format!("{HOST}:1")), "{arguments}");
            assert!(
                !is_proxied(arguments, &format!("*.test,{HOST}:PORT,")),
                "{arguments}"
            );
        }
    });
}
