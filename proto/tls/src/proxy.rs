//! Chooses a request's proxy from the environment, by the rules of `golang.org/x/net/http/httpproxy`.

use std::net::IpAddr;

use ipnet::IpNet;
use url::{Host, Url};

/// The proxy variables. Not `Debug`, because their URLs may hold passwords.
pub struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    /// The entries of `NO_PROXY`, each with its port if it names one.
    exempt: Vec<(Hosts, Option<u16>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    Go,
    /// See [`Proxies::of_node`].
    Node,
}

enum Hosts {
    All,
    Network(IpNet),
    /// A name and its subdomains.
    Domain(String),
    Subdomains(String),
}

impl Proxies {
    /// For registries and buckets. Beyond Go's rules, and as in every release, `ALL_PROXY` is the default of both
    /// schemes, and the entry `.DOMAIN` also matches `DOMAIN`.
    pub fn of_node() -> Self {
        Self::new(Rules::Node, &|name| std::env::var(name).ok())
    }

    /// For a client of a kubeconfig, which must take the same route as kubectl.
    pub fn of_kubectl() -> Self {
        Self::new(Rules::Go, &|name| std::env::var(name).ok())
    }

    fn new(rules: Rules, environment: &dyn Fn(&str) -> Option<String>) -> Self {
        let nonempty = |name: &str| environment(name).filter(|it| !it.is_empty());
        let variable = |name: &str| nonempty(name).or_else(|| nonempty(&name.to_lowercase()));
        let proxy = |name: &str| {
            let text = variable(name)?;
            let scheme = if text.contains("://") { "" } else { "http://" };
            Url::parse(&format!("{scheme}{text}")).ok()
        };
        let all = proxy("ALL_PROXY").filter(|_| rules == Rules::Node);
        let entries = variable("NO_PROXY").unwrap_or_default();
        Self {
            http: proxy("HTTP_PROXY").or_else(|| all.clone()),
            https: proxy("HTTPS_PROXY").or(all),
            exempt: (entries.split(','))
                .filter_map(|it| entry(it.trim(), rules))
                .collect(),
        }
    }

    /// The proxy for a request; `None` if it goes direct, as one to loopback always does.
    pub fn choose(&self, url: &Url) -> Option<Url> {
        let proxy = match url.scheme() {
            "http" => self.http.as_ref()?,
            "https" => self.https.as_ref()?,
            _ => return None,
        };
        let (name, address) = (url.domain(), address(url.host_str()?));
        let is_loopback = name == Some("localhost") || address.is_some_and(|it| it.is_loopback());
        let is_below = |domain: &str| {
            let front = name.and_then(|it| it.strip_suffix(domain));
            front.is_some_and(|it| it.ends_with('.'))
        };
        let is_exempt = self.exempt.iter().any(|(hosts, port)| {
            let has_host = match hosts {
                Hosts::All => true,
                Hosts::Network(network) => address.is_some_and(|it| network.contains(&it)),
                Hosts::Domain(domain) => name == Some(domain.as_str()) || is_below(domain),
                Hosts::Subdomains(domain) => is_below(domain),
            };
            has_host && (port.is_none() || *port == url.port_or_known_default())
        });
        (!is_loopback && !is_exempt).then(|| proxy.clone())
    }
}

fn address(host: &str) -> Option<IpAddr> {
    let address: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    Some(address.to_canonical())
}

/// `None` for a malformed entry. It is skipped, because other programs share the variable and have other forms.
fn entry(text: &str, rules: Rules) -> Option<(Hosts, Option<u16>)> {
    if text == "*" {
        return Some((Hosts::All, None));
    }
    if let Some(network) = text.parse().ok().or_else(|| address(text).map(IpNet::from)) {
        return Some((Hosts::Network(network), None));
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, "")) => (host, None),
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (text, None),
    };
    // A URL has its host in lower case and in Punycode.
    let normal = |name: &str| Host::parse(name).ok().map(|it| it.to_string());
    let hosts = match (address(host), host.split_once('.'), rules) {
        (Some(address), ..) => Hosts::Network(address.into()),
        (None, Some(("", domain)), Rules::Node) => Hosts::Domain(normal(domain)?),
        (None, Some(("" | "*", domain)), _) => Hosts::Subdomains(normal(domain)?),
        (None, ..) => Hosts::Domain(normal(host)?),
    };
    Some((hosts, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The proxy's URL, or `direct`. `variables` has the form `A=1;B=2`.
    fn route(rules: Rules, variables: &str, url: &str) -> String {
        let proxies = Proxies::new(rules, &|name| {
            let mut pairs = variables.split(';').filter_map(|it| it.split_once('='));
            pairs.find(|it| it.0 == name).map(|it| it.1.to_owned())
        });
        let proxy = proxies.choose(&url.parse().unwrap());
        proxy.map_or_else(|| "direct".to_owned(), String::from)
    }

    #[test]
    fn each_form_of_no_proxy_exempts_only_its_hosts() {
        for (entries, direct, proxied) in [
            ("", "localhost:5000 127.0.0.2 [::1]", "a.test"),
            ("b.test,*", "a.test 192.0.2.1 [fd00::1]", ""),
            ("A.test", "a.test b.a.test:5000", "ba.test a.test.b"),
            (".a.test", "c.b.a.test", "ba.test"),
            ("*.a.test", "b.a.test", "a.test ba.test"),
            ("*.a.test:5000", "b.a.test:5000", "b.a.test"),
            ("a.test:443", "a.test b.a.test", "a.test:80"),
            ("192.0.2.1", "192.0.2.1:1 [::ffff:192.0.2.1]", "192.0.2.11"),
            ("192.0.2.1:5000", "192.0.2.1:5000", "192.0.2.1"),
            ("192.0.2.1/25", "192.0.2.127", "192.0.2.128 a.test"),
            ("fd00::1:80", "[fd00::1:80]", "[fd00::1]:80"),
            ("[fd00:0::1]:80", "[fd00::1]:80", "[fd00::1]"),
            ("fd00::/64", "[fd00::1]", "[fd01::1] 192.0.2.1"),
            ("bücher.test", "xn--bcher-kva.test", "bucher.test"),
            (",.,*.,:443,<local>,b.test:x, a.test ,", "a.test", "b.test"),
        ] {
            let variables = format!("HTTPS_PROXY=p;NO_PROXY={entries}");
            for (hosts, expected) in [(direct, "direct"), (proxied, "http://p/")] {
                for host in hosts.split_whitespace() {
                    let url = format!("https://{host}");
                    let routes = [Rules::Go, Rules::Node].map(|it| route(it, &variables, &url));
                    assert_eq!(routes, [expected; 2], "{entries} {host}");
                }
            }
        }
    }

    #[test]
    fn the_proxy_is_that_of_the_scheme_and_a_node_keeps_its_released_rules() {
        let (proxied, direct) = ("http://p/", "direct");
        for (variables, expected) in [
            ("HTTPS_PROXY=p", [direct; 2]),
            ("HTTP_PROXY=p;http_proxy=q", [proxied; 2]),
            ("HTTP_PROXY=;http_proxy=p", [proxied; 2]),
            ("HTTP_PROXY=p;NO_PROXY=;no_proxy=a.test:80", [direct; 2]),
            ("HTTP_PROXY=me:a@b@p:3128", ["http://me:a%40b@p:3128/"; 2]),
            ("all_proxy=p", [direct, proxied]),
            ("HTTP_PROXY=p;NO_PROXY=.a.test", [proxied, direct]),
        ] {
            let routes = [Rules::Go, Rules::Node].map(|it| route(it, variables, "http://a.test"));
            assert_eq!(routes, expected, "{variables}");
        }
    }
}
