//! Lists with `delimiter` and `sizes`.

use serde_json::json;

use crate::http::{
    Server,
    wire::{Port, untimed},
};

/// Returns the lines of all pages of a list: keys as they are, folders in brackets.
async fn level(port: Port, target: &str) -> String {
    let (mut names, mut next) = (Vec::new(), Some(target.to_owned()));
    while let Some(target) = next.take() {
        for line in port.get(&target).await.is(200).lines() {
            next = line["next"].as_str().map(str::to_owned);
            names.extend(line["key"].as_str().map(str::to_owned));
            let folder = line["prefix"].as_str().or(line["prefix_base64"].as_str());
            names.extend(folder.map(|folder| format!("[{folder}]")));
        }
        assert!(names.len() < 100, "the pages do not end");
    }
    names.join(" ")
}

#[tokio::test]
async fn a_delimiter_shows_one_level_with_any_page_size() {
    let server = Server::start().await;
    let port = server.port();
    for key in ["a", "a/", "a//x", "a/b/1", "a/b/2", "a/c", "a0", "/r", "z::1", "%ff/1", "%ff/2"] {
        port.put(&format!("/{key}"), "v").await.is(204);
    }
    for (target, expected) in [
        ("/?list&delimiter=/", "[/] a [a/] a0 z::1 [/y8=]"),
        ("/a/?list&delimiter=/", "a/ [a//] [a/b/] a/c"),
        ("/a/b?list&delimiter=/", "[a/b/]"),
        ("/a/?list&delimiter=/&revision=4", "a/ [a//]"),
        ("/a/?list&delimiter=/&from=a/b/2", "[a/b/] a/c"),
        ("/z?list&delimiter=::", "[z::]"),
        // No key sorts after this folder.
        ("/?list&delimiter=%ff&from=z", "z::1 [/w==]"),
        ("/none?list&delimiter=/", ""),
    ] {
        for limit in ["", "&limit=1", "&limit=2"] {
            assert_eq!(level(port, &format!("{target}{limit}")).await, expected, "{target}{limit}");
        }
    }
    port.get("/?list&delimiter=").await.refused(400, "invalid_option");
}

#[tokio::test]
async fn sizes_replace_values_on_every_page() {
    let server = Server::start().await;
    let port = server.port();
    port.put("/a", "é").await.is(204);
    port.put("/b", "x".repeat(90_000)).await.is(204);
    let lines = port.get("/?list&sizes&keys_only&limit=1").await.is(200).lines();
    assert_eq!(
        untimed(&lines[0]),
        json!({"key": "a", "size": 2, "create_revision": 2, "mod_revision": 2, "version": 1,
               "lease": 0})
    );
    let next = lines[1]["next"].as_str().expect("another page");
    assert_eq!(port.get(next).await.is(200).lines()[0]["size"], 90_000);
}
