//! The commands for keys.

use metastore_harness::testing::Cluster;

use crate::{Shell, is_installed};

/// Returns a line of shell that prints CSV with this many keys in `big/`.
fn many(count: u32) -> String {
    format!("(echo key,value; seq -f 'big/%05g,v' {count})")
}

pub fn values_and_conditions(sh: &Shell) {
    assert_eq!(sh.ok(r#"$M put ' k' '"v" '"#), "written at revision 2\n");
    assert_eq!(sh.ok("$M get ' k'"), "\"v\" ");
    sh.fails("$M get k", 3, "no key `k`");
    sh.ok("$M put k --if-absent true");
    sh.fails("$M put k x --if-absent --ttl 1h", 4, "exists already");
    assert_eq!(sh.ok("$M lease list"), "");
    sh.fails("$M del k --if-rev 2", 4, "not at revision 2");
    sh.ok("$M put k -5 --if-rev 3");
    assert_eq!(sh.ok("$M get k --rev 3 && $M get k --stale"), "true-5");
    sh.ok(r"printf '\377\000' | $M put bytes @/dev/stdin");
    assert_eq!(sh.json("$M get bytes")["value_base64"], "/wA=");
    sh.fails("$M put k </dev/null", 2, "the value is missing");
    sh.fails("$M put k - </dev/zero", 1, "larger than 16 MiB");
    sh.fails("head -c 3000000 /dev/zero | $M put k", 1, "--max-request-bytes");

    let txn = r#"echo '{"compare":[{"key":"k","value":"-5"}],
        "then":[{"put":{"key":"k","value":"a"}},{"get":{"key":"k"}}]}' | $M txn"#;
    assert_eq!(sh.json(txn)["results"][1]["get"]["kvs"][0]["value"], "a");
    sh.fails(txn, 4, "did not hold");

    sh.ok("EDITOR='echo b >>' $M edit k");
    assert_eq!(sh.ok("$M get k"), "ab");
    let lost = sh.fails("EDITOR='$M put k theirs; echo mine >' $M edit k", 4, "somebody changed");
    let kept = lost.split_once("your text is in ").expect("a file").1;
    assert_eq!(sh.ok(&format!("cat '{kept}' && rm '{kept}' && $M get k")), "mine\ntheirs");

    sh.start("$M del a z").ends(2);
    sh.fails("$M del '' --prefix", 2, "--all");
    sh.fails("$M del k && $M del k", 3, "no key");
    assert_eq!(sh.json("$M del --all")["deleted"], 2);
}

pub fn listings_and_imports(sh: &Shell) {
    sh.ok(r"printf 'Key;Value\r\n/a/1;x\r\n/a/b/2;yy\r\n/a0;zzz\r\nz;\r\n' | $M import -");
    sh.fails(&format!("({}; echo broken) | $M import -", many(300)), 1, "line 302");
    assert_eq!(sh.ok(&format!("{} | $M import - --dry-run", many(1))), "create big/00001 \"v\"\n");
    sh.ok(&format!("{} | $M import -", many(200)));
    let resumed = sh.json(&format!("{} | $M import -", many(1500)));
    assert!(resumed["created"] == 1300 && resumed["unchanged"] == 200, "{resumed}");

    assert_eq!(sh.ok("$M ls"), "/\nbig/\nz\n");
    assert_eq!(sh.ok("$M ls / -l | awk '{print $1, $2, $3, $6}' | xargs"), "- - - /a/ 2 3 - /a0\n");
    assert_eq!(sh.ok("$M ls -r --rev 2"), "/a/1\n/a/b/2\n/a0\nz\n");
    assert_eq!(sh.ok("$M du / --depth 2 | xargs"), "1 8 /a/b/ 2 13 /a/ 3 19 /\n");
    assert_eq!(sh.json("$M du big/")["keys"], 1500);
    assert_eq!(sh.start("($M export; echo $? >&2) | head -1").ends(0).1, "0\n");

    sh.ok(r#"x=$(printf 'e\033[2J\302\233'); $M put "$x/" "$x""#);
    let shown = sh.ok("$M ls e; $M du e; $M export e; $M log -n 1");
    assert_eq!(shown.matches(r"e\u001b[2J\u009b").count(), 6, "{shown}");
    sh.ok("for k in 1 2; do yes | head -c 900000 | $M put large/$k; done");
    assert_eq!(sh.json("$M export | $M import -")["unchanged"], 1507);
    let before = sh.json("$M del --all")["revision"].as_i64().expect("a revision") - 1;
    assert_eq!(sh.json(&format!("$M export --rev {before} | $M import -"))["created"], 1507);
    assert_eq!(sh.ok("$M log big/").lines().count(), 4500);
}

pub fn log_and_revert(sh: &Shell) {
    assert_eq!(sh.ok("$M log"), "");
    sh.ok("$M put a/1 x; $M put a/2 y; $M put a/1 z; $M put a/11 n; $M del a/2; $M put b o");
    let log = "6 delete a/2\n5 put a/11 n\n4 put a/1 z\n3 put a/2 y\n2 put a/1 x\n";
    assert_eq!(sh.ok("$M log a/ | cut -d' ' -f1,4-"), log);
    assert_eq!(sh.ok("$M log a/1 --exact -n 1 | cut -d' ' -f1,4-"), "4 put a/1 z\n");
    assert_eq!(sh.ok("$M watch a/ --prefix --rev 2 -n 5 | sort -r"), log);
    assert_eq!(sh.ok("$M revert a/1 --exact --to 3 --dry-run"), "update a/1 \"z\" -> \"x\"\n");
    assert_eq!(sh.ok("$M revert a/ --to 3"), "changed 3 keys at revision 8\n");
    assert_eq!(sh.ok("$M ls -r; $M get a/1; $M get a/2"), "a/1\na/2\nb\nxy");
    assert_eq!(sh.ok("$M revert a/ --to 3"), "nothing to change\n");
    sh.ok("$M compact 5");
    sh.fails("$M revert a/ --to 3", 1, "name revision 5 or a later one");
    sh.fails("$M revert a/ --to 99", 1, "future revision");
    let (log, note) = sh.start("$M log a/ | cut -d' ' -f1,4-").ends(0);
    assert!(log.ends_with("6 delete a/2\n") && note.contains("revision 5"), "{log}{note}");
}

pub fn leases_and_locks(sh: &Shell) {
    let id = &sh.json("$M put k v --ttl 10m")["lease"];
    assert_eq!(sh.json(&format!("$M lease get {id}"))["keys"][0]["key"], "k");
    assert_eq!(sh.ok(&format!("$M lease renew {id}")), "renewed for 600s\n");
    sh.fails(&format!("$M lease revoke {id} && $M lease keep-alive {id}"), 3, "lease not found");
    assert_eq!(sh.json("$M revert k --to 2")["created"], 0);
    assert_eq!(sh.json("$M revert k --to 2 --expired")["created"], 1);

    let run = sh.start("umask 022; $M lock l -- sh -c 'umask; echo $LOCK_REVISION; exit 7'");
    assert_eq!(run.ends(7), ("0022\n5\n".into(), String::new()));
    let mut holder = sh.start("exec $M lock l --ttl 1m -- sh -c 'echo held; read line'");
    holder.read_until("held\n");
    sh.fails("$M lock l --wait 0 -- true", 4, "is taken");
    let mut next =
        sh.start("exec $M lock l -- sh -c 'trap \"\" TERM; echo held; sleep 60; echo on'");
    sh.ok("$M watch l/ --prefix --rev 10 -n 1");
    holder.answer("");
    holder.ends(0);
    next.read_until("held\n");
    sh.ok("$M del l/ --prefix");
    assert_eq!(next.ends(5).0, "");

    sh.start("$M lock l -- sh -c 'kill $PPID; sleep 60'").ends(143);
    sh.ok("nohup $M lock l --wait 0 -- sh -c 'kill -HUP $PPID $$'");
}

#[tokio::test]
async fn transactions_shrink_to_the_limit_and_the_log_spans_windows() {
    let cluster = Cluster::start_with(1, &[("--max-txn-ops", "1")]).await;
    let sh = Shell::of(&cluster, &[1]);
    sh.ok(&format!("{} | $M import -", many(270)));
    assert_eq!(sh.ok("$M log | cut -d' ' -f1"), sh.ok("seq 271 -1 2"));
    let oversized = r"(printf 'key,value\na,1\nb,'; head -c 1700000 /dev/zero) | $M import -";
    sh.fails(oversized, 1, "`b` at line 3");
}

#[tokio::test]
async fn a_terminal_is_asked_and_a_write_meanwhile_survives() {
    if !is_installed("script", "the client on a terminal") {
        return;
    }
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let terminal = |line: &str| sh.start(&format!("exec script -qec '{line}' /dev/null"));
    sh.ok(&format!("{} | $M import -", many(130)));
    terminal("$M put k").ends(2);
    assert_eq!(terminal("$M get big/00001").ends(0).0, "v\r\n");
    let mut del = terminal("$M del big/ --prefix");
    del.read_until("Delete 130 keys");
    del.answer("");
    del.ends(1);
    let mut revert = terminal("$M revert big/ --to 1");
    revert.read_until("Change 130 keys? [y/N]");
    sh.ok("$M put big/00130 theirs");
    revert.answer("Y");
    revert.read_until("after 128 of 130 changes");
    revert.ends(4);
    assert_eq!(sh.ok("$M get big/00130"), "theirs");
}

#[tokio::test]
async fn ls_and_du_let_the_member_find_folders_and_sizes() {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let has_streamed = async || {
        let metrics = cluster.http(1).expect(200, http::Method::GET, "/metrics", "").await.text();
        let mut calls = metrics.lines().filter(|line| line.starts_with("grpc_server_started"));
        calls.any(|line| line.contains("RangeStream") && !line.ends_with(" 0"))
    };
    sh.ok("$M put a/b value && $M ls && $M ls -lr && $M du");
    assert!(!has_streamed().await, "the client has fetched the keys itself");
    sh.ok("$M export");
    assert!(has_streamed().await);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_lost_lock_stops_the_children_of_a_command_on_a_terminal() {
    if !is_installed("script", "a lock on a terminal") {
        return;
    }
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    let job = r#"sh -c 'trap "" TERM HUP; echo $$ >pid; echo held; exec sleep 100'; echo on"#;
    std::fs::write(cluster.dir().join("job"), job).expect("write a script");
    let inside = format!("cd '{}' &&", cluster.dir().display());
    let mut lock = sh.start(&format!("{inside} exec script -qec '$M lock l -- sh job' /dev/null"));
    lock.read_until("held");
    sh.ok("$M del l/ --prefix");
    lock.ends(5);
    sh.until(&format!("{inside} test ! -e /proc/$(cat pid)/exe")).await;
}
