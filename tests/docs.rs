//! Checks the manual against the program: options, routes, metrics, commands, links and paths.

#[path = "docs/commands.rs"]
mod commands;
#[path = "docs/help.rs"]
mod help;
#[path = "docs/links.rs"]
mod links;
#[path = "docs/page.rs"]
mod page;

use std::collections::BTreeSet;

use clap::{Command, CommandFactory as _};
use metastore::cli::Cli;
use metastore_harness::testing::Cluster;
use reqwest::Method;

use page::{Page, assert_none, pages, read};

/// Returns the words that the pages set as code.
fn words<'a>(pages: impl IntoIterator<Item = &'a Page>) -> BTreeSet<&'a str> {
    let is_part = |c: char| c.is_alphanumeric() || "-_/{}.".contains(c);
    let words = pages.into_iter().flat_map(Page::code).flat_map(|code| code.split(|c| !is_part(c)));
    // Only a route has a dot within it.
    words.flat_map(|word| word.split(|c| c == '.' && !word.starts_with("/-/"))).collect()
}

/// Returns the subcommands, options and variables that are on no page that names their command.
fn undocumented(command: &Command, name: &str, pages: &[Page]) -> Vec<String> {
    let known = words(pages.iter().filter(|page| page.code().any(|code| code.contains(name))));
    let mut missing = Vec::new();
    if known.is_empty() {
        missing.push(name.to_owned());
    }
    for option in command.get_arguments().filter(|option| !option.is_hide_set()) {
        let long = option.get_long().map(|long| format!("--{long}"));
        let variable = option.get_env().map(|variable| variable.display().to_string());
        let unknown = long.into_iter().chain(variable).filter(|word| !known.contains(&**word));
        missing.extend(unknown.map(|word| format!("{name}: {word}")));
    }
    for inner in command.get_subcommands().filter(|inner| !inner.is_hide_set()) {
        missing.extend(undocumented(inner, &format!("{name} {}", inner.get_name()), pages));
    }
    missing
}

/// Returns the pages of the reference. A mention in the changelog documents nothing.
fn reference() -> Vec<Page> {
    pages().into_iter().filter(|page| page.path.starts_with("docs/")).collect()
}

#[test]
fn every_option_is_documented() {
    assert_none("not in the docs", &undocumented(&Cli::command(), "metastore", &reference()));
}

#[test]
fn undocumented_option_of_a_subcommand_is_found() {
    let save = Command::new("save").args([clap::arg!(--key), clap::arg!(--keys)]);
    let pages = [Page::parse("a.md", "`tool save --keys`"), Page::parse("b.md", "`tool --key`")];
    let missing = undocumented(&Command::new("tool").subcommand(save), "tool", &pages);
    assert_eq!(missing, ["tool save: --key"]);
}

/// Returns the routes with this prefix in a source file. A member has no list of its routes to ask
/// for, but each route is a string literal, as its label in the metrics.
fn routes(path: &str, prefix: &str) -> Vec<String> {
    let text = read(path);
    let code = text.split("mod tests {").next().unwrap_or_default();
    let is_route =
        |text: &&str| text.starts_with(prefix) && !text.ends_with('/') && !text.contains(' ');
    let routes: Vec<_> = code.split('"').filter(is_route).map(str::to_owned).collect();
    assert!(routes.len() >= 5, "the routes are no longer in {path}");
    routes
}

#[test]
fn every_http_route_is_documented() {
    let page = Page::load("docs/http-api.md");
    let known = words([&page]);
    let mut missing = routes("src/api/http/target.rs", "/");
    missing.extend(routes("src/api/http/pages.rs", "/"));
    missing.retain(|route| !known.contains(route.as_str()));
    assert_none("not in docs/http-api.md", &missing);
}

#[test]
fn every_gateway_route_is_documented() {
    let mut missing = routes("src/api/gateway/routes.rs", "/v3/");
    // In the table, `…/remove` after `member/add` stands for `member/remove`.
    let mut parent = "";
    for span in &Page::load("docs/etcd.md").spans {
        if !span.starts_with('…') {
            parent = span.rsplit_once('/').unwrap_or_default().0;
        }
        let documented = format!("/v3/{}", span.replace('…', parent));
        missing.retain(|route| *route != documented);
    }
    assert_none("not in docs/etcd.md", &missing);
}

#[tokio::test]
async fn every_documented_route_is_served() {
    let cluster = Cluster::start(1).await;
    let pages = pages();
    let mut unknown = Vec::new();
    let is_served = async |route: &str| {
        let reply = cluster.http(1).ask(Method::GET, &route.replace("{id}", "1"), "").await;
        !reply.text().contains("unknown_path")
    };
    assert!(!is_served("/-/nothing").await);
    for route in words(&pages).into_iter().filter(|word| word.starts_with("/-/") && *word != "/-/")
    {
        // Lists of routes may leave out the id, as in `/-/leader`.
        let with_id = format!("{}/1", route.trim_end_matches('/'));
        if !is_served(route).await && !is_served(&with_id).await {
            unknown.push(route.to_owned());
        }
    }
    assert_none("documented, but not served", &unknown);
}

#[tokio::test]
async fn every_metric_is_documented() {
    let cluster = Cluster::start(1).await;
    let member = cluster.http(1);
    // Series with labels exist once they have a value.
    member.put("key", "value").await;
    let mut client = etcd_client::Client::connect([member.url()], None).await.expect("connect");
    client.status().await.expect("the status");
    // Unlike OpenMetrics, the Prometheus text of this page has the full names of counters.
    let text = member.expect(200, Method::GET, "/metrics", "").await.text();
    let name = |line: &str| Some(line.strip_prefix("# TYPE ")?.split(' ').next()?.to_owned());
    let mut missing: Vec<_> = text.lines().filter_map(name).collect();
    assert!(missing.len() > 30, "too few metrics:\n{text}");
    let pages = reference();
    let known: BTreeSet<_> =
        words(&pages).iter().filter_map(|word| word.split('{').next()).collect();
    missing.retain(|name| {
        !known.contains(name.as_str()) && !known.contains(name.trim_start_matches("metastore_"))
    });
    assert_none("not in the docs", &missing);
}
