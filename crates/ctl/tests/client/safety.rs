//! Commands that could damage data by surprise: `revert` and `edit`.

use metastore_harness::testing::Cluster;

use crate::{Shell, is_installed};

async fn member() -> (Cluster, Shell) {
    let cluster = Cluster::start(1).await;
    let sh = Shell::of(&cluster, &[1]);
    (cluster, sh)
}

#[tokio::test]
async fn revert_changes_leased_keys_only_on_request() {
    let (_cluster, sh) = member().await;
    let lease = sh.json("$M lease grant 1h")["id"].clone();
    sh.ok(&format!(
        "$M put s/released old --lease {lease}; $M put s/expired old --ttl 1h; $M put s/taken old
         $M put s/plain old; $M put s/plain new; $M del s/released
         $M put s/taken new --lease {lease}; $M put s/held new --lease {lease}"
    ));
    sh.ok(&format!("$M lease revoke {}", sh.json("$M get s/expired")["lease"]));
    let state = || sh.ok("$M get s/ --prefix | xargs");

    let notes = sh.start("$M revert s/ --to 5").ends(0).1;
    assert!(notes.contains("3 keys with a lease; see --with-leased"), "{notes}");
    assert!(notes.contains("1 key whose lease has ended; see --expired"), "{notes}");
    assert_eq!(state(), "s/held new s/plain old s/taken new\n");
    assert_eq!(sh.ok("$M revert s/ --to 5 --expired --dry-run | cut -d' ' -f2"), "s/expired\n");

    sh.ok("$M revert s/ --to 5 --with-leased");
    assert_eq!(state(), "s/plain old s/released old s/taken old\n");
    assert_eq!(sh.json("$M get s/released")["lease"], lease);
    assert_eq!(sh.json("$M get s/taken")["lease"], lease);
}

#[tokio::test]
async fn revert_of_a_name_spares_longer_names() {
    let (_cluster, sh) = member().await;
    sh.ok("for key in app/x app/x/1 app/xyz user:1; do $M put $key v; done");
    sh.fails("$M revert app/xy --to 1", 2, "--prefix");
    let notes = sh.start("$M revert app/x --to 1 && $M revert user: --to 1").ends(0).1;
    assert!(notes.contains("1 key whose name only begins with `app/x`"), "{notes}");
    assert_eq!(sh.ok("$M ls -r"), "app/xyz\n");
    assert_eq!(sh.json("$M revert app/x --prefix --to 1")["deleted"], 1);
}

#[tokio::test]
async fn edit_saves_neither_an_empty_file_nor_broken_json() {
    let (_cluster, sh) = member().await;
    sh.ok("$M put k '[1]'");
    for blank in ["", r"\n", r"\357\273\277 \r\n"] {
        sh.fails(&format!(r#"EDITOR='printf "{blank}" >' $M edit k --yes"#), 1, "cancels");
    }
    let refusal = sh.fails("EDITOR='echo [1, >' $M edit k", 1, "line 1 column 3");
    let kept = refusal.split_once("your text is in ").expect("a file").1;
    assert_eq!(sh.ok(&format!("cat '{kept}' && rm '{kept}' && $M get k")), "[1,\n[1]");
    sh.ok(r#"EDITOR='printf "\357\273\277[2]\r\n" >' $M edit k"#);
    assert_eq!(sh.ok("$M get k"), "[2]");
    sh.ok("EDITOR='echo 5 >' $M edit k && EDITOR='echo five >' $M edit k && $M put k {}");
    sh.ok("EDITOR='echo text >' $M edit k --yes");
    assert_eq!(sh.ok("$M get k"), "text");
}

#[tokio::test]
async fn a_terminal_may_edit_again_and_a_lease_that_came_meanwhile_survives() {
    if !is_installed("script", "questions on a terminal") {
        return;
    }
    let (_cluster, sh) = member().await;
    sh.ok("$M put k {}");
    let mut edit = sh.start("EDITOR='printf x >>' exec script -qec '$M edit k' /dev/null");
    for answer in ["E", "y"] {
        edit.read_until("[y/e/N]");
        edit.answer(answer);
    }
    edit.ends(0);

    let mut revert = sh.start("exec script -qec '$M revert k --to 1' /dev/null");
    revert.read_until("[y/N]");
    assert_eq!(sh.ok("$M get k"), "{}xx");
    sh.ok("$M put k {}xx --ttl 1h");
    revert.answer("y");
    revert.ends(4);
    assert_ne!(sh.json("$M get k")["lease"], 0);
}

#[tokio::test]
async fn commands_work_without_their_temporary_directory() {
    let (_cluster, sh) = member().await;
    let run = |line: &str| sh.ok(&format!("export TMPDIR=/dev/null/none; {line}"));
    run("$M put k old && EDITOR='echo new >' $M edit k && $M revert k --to 2");
    assert_eq!(run("$M log | cut -d' ' -f1,4-"), "4 put k old\n3 put k new\n2 put k old\n");
}
