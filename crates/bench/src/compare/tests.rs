//! Quick rounds of `make bench` and `make scale` on the built program. They check what is measured,
//! and never how fast it is.

use metastore_harness::{built_binary, testing::skipped};

use super::*;

fn parse(program: &str, arguments: &[&str]) -> Options {
    let common = ["compare", "--metastore", program, "--alone", "--quick", "--rounds", "1"];
    Options::parse_from(common.iter().chain(arguments))
}

/// Returns the output of a quick round that must succeed; `None` if it cannot run here.
fn quick(arguments: &[&str]) -> Option<String> {
    let Some(program) = built_binary() else {
        skipped("make bench", "metastore is not built");
        return None;
    };
    let mut output = String::new();
    let options = parse(&program.to_string_lossy(), arguments);
    match run(&options, |section| output.push_str(section)) {
        Ok(()) => Some(output),
        Err(Stop::NotRun(why)) => {
            skipped("make bench", &why);
            None
        }
        Err(Stop::Failed(why)) => panic!("{why}\n{output}"),
    }
}

/// Returns metastore's value in the row that begins with these two cells.
fn value(output: &str, cells: &str) -> f64 {
    let rest = output.lines().find_map(|line| line.strip_prefix(&format!("| {cells} | ")));
    let value = rest.and_then(|rest| rest.split(' ').next()?.replace(',', "").parse().ok());
    value.unwrap_or_else(|| panic!("no row {cells} in {output}"))
}

#[test]
fn scale_loses_no_watch_while_members_are_restarted_and_replaced() {
    let options = ["--scale", "--size", "2MB", "--minutes", "0.06", "--rate", "200", "--settle"];
    let Some(output) = quick(&options) else { return };
    assert!(output.contains("| compaction of the fill | s until the members"), "{output}");
    assert!(value(&output, "whole run | watch events verified") > 0.0, "{output}");
    assert!(value(&output, "new member | s until it serves and votes") > 0.0, "{output}");
    for part in ["warm-up", "first minutes", "last minutes", "afterwards, without --rate"] {
        assert!(output.contains(&format!("| {part} | writes a second")), "{output}");
    }
}

#[test]
fn delays_reach_the_members() {
    let Some(output) = quick(&["--only", "rtt 50|slowdisk|standby"]) else { return };
    // No machine can be faster than the delays.
    assert!(value(&output, "put, 200 a second at the leader | ms, median") >= 50.0, "{output}");
    assert!(value(&output, "put, 1 client | ms, median") >= 5.0, "{output}");
    assert!(value(&output, "put, 200 a second | ms of lag, at most") > 0.0, "{output}");
}

#[test]
fn the_rows_of_kubernetes_measure_its_work_and_its_pages() {
    let Some(output) = quick(&["--only", "kubernetes|first page"]) else { return };
    let work = "writes, watches, lists and compactions | writes a second";
    assert!(value(&output, work) > 0.0, "{output}");
    assert!(output.contains("| 1,000 keys: count | ms |"), "{output}");
}

#[test]
fn the_loads_run_with_a_limit_on_memory() {
    let Some(output) = quick(&["--only", "put, 1 client", "--memory", "512 MiB"]) else { return };
    assert!(output.contains("and `--memory "), "{output}");
    assert!(value(&output, "largest member | MiB at most") > 0.0, "{output}");
}

#[test]
fn a_member_beyond_its_budget_fails_the_check() {
    let Some(program) = built_binary() else {
        return skipped("make bench", "metastore is not built");
    };
    let mut cluster = Cluster::start(Store::Metastore, &program, 1).expect("a member starts");
    cluster.check().expect("a member without a budget passes");
    // The limit reaches the process only at its next start, so it stays alive.
    cluster.limit_memory(Some(4 << 20));
    let stop = cluster.check().expect_err("no member is that small").to_string();
    assert!(stop.contains("MiB of memory, of a budget of"), "{stop}");
}

#[test]
fn a_row_that_fails_loses_no_other() {
    let mut output = String::new();
    let options = parse("false", &["--only", "idle|failover"]);
    let stop = run(&options, |section| output.push_str(section)).expect_err("nothing starts");
    assert_eq!(stop.to_string(), "failover, idle");
    assert_eq!(output.matches("ended with exit code 1").count(), 2, "{output}");
}

#[test]
fn only_selects_rows_as_people_type_them() {
    let selected = |only| {
        let options = parse("metastore", &["--only", only]);
        options.conditions().map(|condition| condition.name).collect::<Vec<_>>()
    };
    assert_eq!(selected(" RTT 5 ms | Big"), ["rtt 5 ms", "big"]);
    assert_eq!(selected("rtt"), ["rtt 50 ms", "rtt 5 ms"]);
    assert_eq!(selected("").len(), conditions::ALL.len() - 1);
    assert!(selected("put").is_empty());
    let options = parse("metastore", &["--only", "idle|nothing"]);
    let stop = run(&options, |_| ()).expect_err("no such row").to_string();
    assert!(stop.contains("`nothing`") && stop.contains("slowdisk"), "{stop}");
}
