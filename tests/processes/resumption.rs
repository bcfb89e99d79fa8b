//! Checks how `make test-all` resumes, by running its script in a repository whose parts are trivial.

use anyhow::ensure;
use std::process::Command;
use tempfile::TempDir;

/// Each part appends its name to `../ran`. The first attempts of `flaky` and `killed` do not pass. `sender` and `receiver` wait for each
/// other, and append the names of their Kubernetes clusters instead.
const MAKEFILE: &str = "\
steady other:\n\t@echo $@ >>../ran\n\
flaky:\n\t@echo $@ >>../ran; ! mkdir ../failed\n\
killed:\n\t@echo $@ >>../ran; ! mkdir ../killed || kill -KILL $$RUNNER\n\
editing:\n\t@echo $@ >>../ran; touch edited\n\
sender:\n\t@timeout 60 sh -c 'echo $$ANNULUS_CLUSTER_NAME >../pipe'\n\
receiver:\n\t@timeout 60 cat ../pipe >>../ran; echo $${ANNULUS_CLUSTER_NAME-default} >>../ran\n";

struct Repository(TempDir);

/// The result of a run of the script.
struct Run {
    has_passed: bool,
    /// The parts that it has executed, in alphabetical order.
    parts: String,
    output: String,
}

impl Repository {
    fn new() -> anyhow::Result<Self> {
        let repository = Self(tempfile::tempdir()?);
        let checkout = repository.0.path().join("checkout");
        std::fs::create_dir_all(checkout.join("tests"))?;
        std::fs::write(checkout.join("Makefile"), MAKEFILE)?;
        ensure!(Command::new("cp").args(["-r", "runner"]).arg(checkout.join("tests")).status()?.success());
        repository.change("git init --quiet && git add .")?;
        repository.commit()?;
        Ok(repository)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", script]).current_dir(self.0.path().join("checkout"));
        command.env_clear().envs(std::env::var("PATH").map(|path| ("PATH", path))).env("HOME", self.0.path());
        command
    }

    fn change(&self, script: &str) -> anyhow::Result<()> {
        ensure!(self.shell(script).status()?.success(), "{script} failed");
        Ok(())
    }

    fn commit(&self) -> anyhow::Result<()> {
        self.change("git -c user.name=test -c user.email=test@localhost commit --quiet --allow-empty -m test")
    }

    fn run(&self, arguments: &str) -> anyhow::Result<Run> {
        let output = self.shell(&format!(": >../ran; RUNNER=$$ exec tests/runner/run.sh {arguments}")).output()?;
        let ran = std::fs::read_to_string(self.0.path().join("ran"))?;
        let mut parts: Vec<_> = ran.lines().collect();
        parts.sort_unstable();
        let has_passed = output.status.success();
        Ok(Run { has_passed, parts: parts.join(" "), output: String::from_utf8(output.stdout)? })
    }
}

#[test]
#[ignore = "needs git: make unit-system"]
fn resumed_run_repeats_only_failed_parts_and_keeps_reporting_their_failures() -> anyhow::Result<()> {
    for arguments in
        ["--resume +other flaky steady", "--resume other +flaky +steady", "--resume +other @flaky @steady"]
    {
        let repository = Repository::new()?;
        for (has_passed, parts) in [(false, "flaky other steady"), (true, "flaky"), (true, "")] {
            let run = repository.run(arguments)?;
            assert_eq!((run.has_passed, &*run.parts), (has_passed, parts), "{}", run.output);
            assert_eq!(run.output.contains("All parts have passed"), has_passed, "{}", run.output);
            assert_eq!(run.output.contains("attempt 1 of make flaky: failed"), has_passed, "{}", run.output);
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs git: make unit-system"]
fn concurrent_part_overlaps_the_next_one_and_has_its_own_kubernetes() -> anyhow::Result<()> {
    let repository = Repository::new()?;
    repository.change("mkfifo ../pipe")?;
    let run = repository.run("--resume @sender receiver")?;
    assert_eq!((run.has_passed, &*run.parts), (true, "annulus-concurrent default"), "{}", run.output);
    Ok(())
}

#[test]
#[ignore = "needs git: make unit-system"]
fn killed_run_resumes_with_the_interrupted_part() -> anyhow::Result<()> {
    let repository = Repository::new()?;
    assert_eq!(repository.run("--resume steady killed other")?.parts, "killed steady");
    let run = repository.run("--resume steady killed other")?;
    assert_eq!((run.has_passed, &*run.parts), (true, "killed other"));
    assert!(run.output.contains("attempt 1 of make killed: interrupted"), "{}", run.output);
    Ok(())
}

#[test]
#[ignore = "needs git: make unit-system"]
fn passes_count_only_for_a_clean_checkout_of_the_same_commit() -> anyhow::Result<()> {
    let repository = Repository::new()?;
    assert_eq!(repository.run("steady")?.parts, "steady");
    assert_eq!(repository.run("--resume steady")?.parts, "steady");
    assert_eq!(repository.run("steady")?.parts, "steady");

    repository.change("touch edited")?;
    for _ in 0..2 {
        let run = repository.run("--resume steady other")?;
        assert_eq!((run.has_passed, &*run.parts), (true, "other steady"));
        assert!(!run.output.contains("All parts have passed"), "{}", run.output);
    }
    repository.change("rm edited")?;
    assert_eq!(repository.run("--resume steady other")?.parts, "other");

    repository.commit()?;
    let run = repository.run("--resume steady editing other")?;
    assert_eq!((run.has_passed, &*run.parts), (false, "editing other steady"));
    repository.change("rm edited")?;
    assert_eq!(repository.run("--resume steady other")?.parts, "other");
    Ok(())
}
