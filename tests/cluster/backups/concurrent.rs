//! Two, three and four `braid backup` commands at once in one place, begun and killed at random moments, in a directory and in a bucket.
//! Afterwards every backup that is listed restores to exactly its moment.

use std::collections::BTreeSet;
use std::path::Path;

use braid_loadtest::judges::random::Random;
use braid_loadtest::judges::seeds;
use braid_loadtest::process::{ChildProcess, ProcessSpec};
use etcd_client::Client;

use crate::backups::point_in_time::{HIDDEN, bucket_at, command, says};
use crate::harness::mock_s3::MockBucket;
use crate::harness::{TestCluster, WAIT_TIMEOUT, spec, texts};

/// Puts in one round. They are its clock: commands begin and die between two of them.
const PUTS: u64 = 200;
/// What the commands do, each as often as it is here.
const DEEDS: [&[&str]; 5] =
    [&["create"], &["create"], &["create", "--full"], &["follow", "--every", "1s"], &["follow", "--every", "1s"]];

/// A directory or bucket, and what leads there.
struct BackupTarget {
    dest: String,
    env: Vec<(String, String)>,
    endpoint: String,
}

/// A command, and the puts before which it begins and is killed.
struct ScheduledCommand {
    spec: ProcessSpec,
    begins: u64,
    dies: u64,
    /// It ends by itself.
    ends: bool,
    process: Option<ChildProcess>,
}

impl ScheduledCommand {
    fn draw(place: &BackupTarget, dir: &Path, random: &mut Random) -> Self {
        let action = DEEDS[random.below(DEEDS.len() as u64) as usize];
        let begins = random.below(PUTS / 2);
        let args = [&["backup", "--endpoints", &place.endpoint][..], action, &[place.dest.as_str()]].concat();
        let (env, env_hidden_prefixes) = (place.env.clone(), texts(&HIDDEN));
        let spec = ProcessSpec { env, env_hidden_prefixes, ..spec(dir, "backup", texts(&args)) };
        Self { spec, begins, dies: begins + 1 + random.below(PUTS), ends: action[0] == "create", process: None }
    }

    /// Does what is due before the put `at`.
    fn step(&mut self, at: u64) {
        if at == self.begins {
            self.process = Some(ChildProcess::start(self.spec.clone()).expect("it starts"));
        }
        if at == self.dies
            && let Some(process) = &mut self.process
        {
            process.kill().expect("it can be killed");
        }
    }

    /// One that was not killed succeeds, unless it goes on for ever.
    fn end(mut self) {
        if let Some(process) = self.process.as_mut().filter(|_| self.ends && self.dies >= PUTS) {
            let ended = process.wait(WAIT_TIMEOUT).expect("it ends");
            assert!(ended.success(), "{:?}: {}", self.spec.args, process.log_tail(40));
        }
    }
}

fn key(number: usize) -> String {
    format!("k/{number:05}")
}

impl BackupTarget {
    fn says(&self, args: &[&str]) -> String {
        says(command(args).envs(self.env.iter().cloned()))
    }

    /// Compares all backups that are whole with the cluster, whose keys were put once each, at the revisions `put`.
    fn check(&self, put: &[i64]) {
        let listed = self.says(&["backup", "list", "--simple", &self.dest]);
        let whole = listed.lines().filter(|line| line.ends_with("\twhole"));
        let revisions: BTreeSet<&str> = whole.map(|line| line.split('\t').nth(3).expect("its revision")).collect();
        for revision in revisions {
            let restore = ["restore", &self.dest, "--endpoints", &self.endpoint, "--prefix", "k/", "--dry-run"];
            let shown = self.says(&[&restore[..], &["--revision", revision]].concat());
            let found: Vec<&str> = shown.lines().filter(|line| line.starts_with(['+', '~', '-'])).collect();
            let revision: i64 = revision.parse().expect("a number");
            let later =
                (0..).zip(put).filter(|(_, at)| **at > revision).map(|(number, _)| format!("- {}", key(number)));
            assert_eq!(found, later.collect::<Vec<_>>(), "@{revision} in {}", self.dest);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_backup_that_is_listed_restores_exactly_whatever_was_killed() {
    let seed = seeds::first();
    let (cluster, bucket) = (TestCluster::dev(&["--initial-split-keys", "k/00300"]), MockBucket::default());
    let endpoint = cluster.endpoints[0].clone();
    let mut client = Client::connect([&endpoint], None).await.expect("a connection");
    let mut put = Vec::new();
    let places =
        [(cluster.path("backups"), Vec::new()), ("s3://backups/of/braid".to_owned(), bucket_at(bucket.serve().await))];
    for (stream, (dest, env)) in (0..).zip(places) {
        let (place, mut random) = (BackupTarget { dest, env, endpoint: endpoint.clone() }, Random::new(seed, stream));
        let create = ["backup", "create", &place.dest, "--endpoints", &endpoint];
        // Without a first backup, commands would wait ten seconds for each one that was killed while it made one.
        place.says(&create);
        for count in 2..=4 {
            let dir = cluster.path("");
            let mut runs: Vec<ScheduledCommand> =
                (0..count).map(|_| ScheduledCommand::draw(&place, Path::new(&dir), &mut random)).collect();
            for at in 0..PUTS {
                runs.iter_mut().for_each(|run| run.step(at));
                let response = client.put(key(put.len()), random.bytes(300), None).await.expect("the cluster serves");
                put.push(response.header().expect("a header").revision());
            }
            runs.into_iter().for_each(ScheduledCommand::end);
            place.says(&create);
        }
        place.check(&put);
    }
}
