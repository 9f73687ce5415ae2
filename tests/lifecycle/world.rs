//! Machines with disks and processes. Each process drives a real [`Lifecycle`].

use std::{
    collections::{BTreeSet, VecDeque},
    mem::discriminant,
    sync::Arc,
    time::Duration,
};

use metastore::{
    config::ClusterEntry,
    lifecycle::{
        Admissions, Damage, Effect, Event, Lifecycle, Options, Plan, Presence, Report,
        SetAsideCopy, Stored, Survey, Unanswered, forced_members,
    },
    machine,
    proto::{Alarms, Identity, Member, Members},
    raftlog::Agreement,
};

use super::{
    disk::{Data, Disk, Entry, SetAside},
    losses::Acknowledged,
};

/// Cluster id that follows from the flags of the founders.
const CLUSTER: u64 = 7;

#[derive(Debug, Clone)]
pub struct Process {
    pub lifecycle: Lifecycle,
    /// Whether raft runs.
    pub runs: bool,
    /// Whether it has taken part in a commit.
    pub has_leader: bool,
    pub admissions: Admissions,
    /// Its last warning.
    pub warning: String,
    /// Its last reason to wait.
    pub wait_reason: String,
    /// Number of notices that it has received.
    pub notices: u32,
    /// First machine with restored or forced data that it has waited beside.
    pub awaited_founder: Option<usize>,
    /// Last list with its URL that it has read in a report.
    pub last_listing: Option<Arc<Members>>,
    /// Number of its surveys so far.
    surveys: u32,
}

#[derive(Debug, Clone)]
pub struct Machine {
    pub flags: Options,
    /// Whether it has etcd's command line, which reads `--initial-cluster` only before it has an id.
    pub starts_as_etcd: bool,
    pub disk: Disk,
    pub process: Option<Process>,
    /// Copy of the disk, with the flags of its time.
    pub copy: Option<(Options, Disk)>,
    /// Whether a member of the etcd cluster runs in place of a process.
    pub runs_etcd: bool,
    /// Side of a network partition.
    pub is_cut_off: bool,
    /// Whether only machines behind the same firewall can call it.
    pub is_firewalled: bool,
    /// Machines that it cannot call, whatever the partition.
    pub barred: BTreeSet<usize>,
    /// Number of durable steps after which the process crashes, once.
    pub fuse: Option<usize>,
    /// Whether the process has crashed, so that its supervisor starts it again.
    pub has_crashed: bool,
}

impl Machine {
    /// Returns the id with which it starts.
    pub fn id(&self) -> u64 {
        self.disk.assigned_id.unwrap_or(self.flags.id)
    }

    /// Returns the options of a start, and the part of the disk that it can read.
    fn read(&self, seed: u64) -> (Options, Stored) {
        let mut options = Options { id: self.id(), seed, ..self.flags.clone() };
        let mut stored = self.disk.stored.clone();
        if self.disk.assigned_id.is_some() {
            options.plan = Plan::Join;
            let own = options.listed.iter_mut().filter(|entry| entry.id == self.flags.id);
            own.for_each(|entry| entry.id = self.id());
        }
        if let Some((applicant, data)) = options.applicant.as_mut().zip(self.disk.damaged.as_ref())
        {
            let lineage = stored.lineage.clone();
            applicant.damage = Some(Damage { what: "a file is damaged".to_owned(), lineage });
            // It runs on empty databases, which are new at each start.
            stored.agreement = Agreement { incarnation: seed, ..Agreement::default() };
            stored.contacts.extend(listed(&data.members()));
            stored.marks.clear();
        }
        let has_data = self.disk.data.is_some() || self.disk.damaged.is_some();
        if self.starts_as_etcd && (has_data || self.disk.assigned_id.is_some()) {
            options.listed.clear();
        }
        (options, stored)
    }
}

/// Cause that keeps the two sides of a cut apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    /// Nothing gets through.
    Network,
    /// The calls of one side get through.
    Firewall,
    /// Each side refuses the certificates of the other, and so notices its processes.
    Certificates,
    /// The side that is cut off has no DNS. So it cannot call the other, and refuses its calls.
    Dns,
}

#[derive(Debug, Clone)]
pub struct World {
    pub machines: Vec<Machine>,
    /// Members that the founders' flags list.
    pub founders: Members,
    /// Members of the etcd cluster that can be imported.
    pub imported: Members,
    /// Removals that a quorum has committed: the id, and the log up to the removal.
    pub removals: Vec<(u64, Vec<Entry>)>,
    /// Ends of the logs that a quorum has committed.
    pub acknowledged: Vec<Arc<Acknowledged>>,
    /// Cluster ids and member ids that were taken in a founding or a restore.
    pub founder_ids: BTreeSet<(u64, u64)>,
    /// Ids of the clusters in which that happened twice to one member id.
    pub founded_twice: BTreeSet<u64>,
    /// Whether any data were restored, imported or forced.
    pub has_other_origin: bool,
    /// Whether an older copy has taken part in a commit, because no witness was in reach.
    pub has_copy_gone_on: bool,
    /// Cluster ids, member ids and incarnations that have founded or joined a cluster.
    pub identities: BTreeSet<(u64, u64, u64)>,
    /// Value of `--auto-replace-limit`.
    pub replacement_limit: usize,
    /// Number of surveys for which a process awaits callers. With 0, every caller may be too late.
    pub caller_wait: u32,
    pub partition: Partition,
    /// Whether operators change `--auto-replace` and `--initial-cluster-state` on single machines.
    pub has_mixed_flags: bool,
    pub now: Duration,
    serial: u64,
}

pub fn url(machine: usize) -> String {
    format!("http://{machine}:1")
}

/// Returns the index of the machine at a URL.
pub fn machine_at(url: &str) -> usize {
    let (_, host) = url.split_once("://").expect("a scheme");
    usize::from(host.as_bytes()[0] - b'0')
}

pub fn listed(members: &Members) -> Vec<ClusterEntry> {
    members.members.iter().map(|it| ClusterEntry { id: it.id, url: it.peer_url.clone() }).collect()
}

impl World {
    /// Returns empty machines, of which the first have the flags of founders. The others have those
    /// of members that nobody has added.
    pub fn new(machines: usize, founders: usize, is_unanimous: bool) -> Self {
        let member =
            |at: usize| Member { id: at as u64 + 1, peer_url: url(at), ..Member::default() };
        let members = (0..founders).map(member).collect();
        let founders = Members { cluster_id: CLUSTER, members, ..Members::default() };
        let machine = |at: usize| {
            let mut listed = listed(&founders);
            let plan = match at < listed.len() {
                true if is_unanimous => Plan::Unanimous,
                true => Plan::Majority(founders.clone()),
                false => {
                    listed.push(ClusterEntry { id: member(at).id, url: url(at) });
                    Plan::Join
                }
            };
            let id = member(at).id;
            Machine {
                flags: Options { id, listed, plan, force: false, applicant: None, seed: 0 },
                starts_as_etcd: !is_unanimous,
                disk: Disk::default(),
                process: None,
                copy: None,
                runs_etcd: false,
                is_cut_off: false,
                is_firewalled: false,
                barred: BTreeSet::new(),
                fuse: None,
                has_crashed: false,
            }
        };
        Self {
            machines: (0..machines).map(machine).collect(),
            imported: founders.clone(),
            founders,
            removals: Vec::new(),
            acknowledged: Vec::new(),
            founder_ids: BTreeSet::new(),
            founded_twice: BTreeSet::new(),
            has_other_origin: false,
            has_copy_gone_on: false,
            identities: BTreeSet::new(),
            replacement_limit: usize::MAX,
            caller_wait: 0,
            partition: Partition::Network,
            has_mixed_flags: false,
            now: Duration::ZERO,
            serial: 100,
        }
    }

    pub fn all(&self) -> std::ops::Range<usize> {
        0..self.machines.len()
    }

    /// Returns a number that differs from all earlier ones.
    pub fn serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub fn data(&self, at: usize) -> Option<&Data> {
        self.machines[at].disk.data.as_ref()
    }

    /// Returns whether a machine has founded its cluster, or has received its first snapshot.
    pub fn has_state(&self, at: usize) -> bool {
        self.data(at).is_some_and(|data| !data.log.is_empty())
    }

    pub fn data_mut(&mut self, at: usize) -> &mut Data {
        self.machines[at].disk.data.as_mut().expect("a member of a cluster")
    }

    pub fn process_mut(&mut self, at: usize) -> &mut Process {
        self.machines[at].process.as_mut().expect("a process")
    }

    /// Returns whether a process on one machine reaches a process on the other.
    pub fn reaches(&self, from: usize, to: usize) -> bool {
        let runs = |at: usize| self.machines[at].process.is_some();
        self.can_call(from, to) && runs(from) && runs(to)
    }

    /// Returns whether the network lets one machine call the other.
    pub fn can_call(&self, from: usize, to: usize) -> bool {
        let from = &self.machines[from];
        let is_barred = from.barred.contains(&to);
        let to = &self.machines[to];
        let is_open = from.is_cut_off == to.is_cut_off && (from.is_firewalled || !to.is_firewalled);
        is_open && !is_barred
    }

    /// Returns whether only a certificate keeps one machine from a process on the other.
    pub fn distrusts(&self, from: usize, to: usize) -> bool {
        let to = &self.machines[to];
        let is_cut = self.machines[from].is_cut_off != to.is_cut_off;
        let is_refused = self.partition == Partition::Certificates
            || (self.partition == Partition::Dns && to.is_cut_off);
        is_refused && is_cut && to.process.is_some()
    }

    /// Returns whether a process keeps calling a machine that cannot confirm its address.
    pub fn calls_unproven(&self, from: usize, to: usize) -> bool {
        let lacks_dns = self.partition == Partition::Dns && self.machines[to].is_cut_off;
        let calls = self.runs_raft(from) && self.listed_by(from, to).is_some();
        lacks_dns && !self.machines[from].is_cut_off && calls
    }

    pub fn reaches_etcd(&self, from: usize, to: usize) -> bool {
        let etcd = &self.machines[to];
        etcd.runs_etcd && etcd.is_cut_off == self.machines[from].is_cut_off
    }

    /// Returns whether raft runs on a machine, even if it is suspended.
    pub fn runs_raft(&self, at: usize) -> bool {
        self.machines[at].process.as_ref().is_some_and(|process| process.runs)
    }

    /// Returns whether raft runs on a machine, and is not suspended.
    pub fn takes_part(&self, at: usize) -> bool {
        let process = self.machines[at].process.as_ref();
        process.is_some_and(|process| process.runs && process.lifecycle.doubt().is_none())
    }

    /// Returns the lifecycle of a running process, after showing it the log and the state.
    pub fn lifecycle(&mut self, at: usize) -> &mut Lifecycle {
        let Machine { disk, process, .. } = &mut self.machines[at];
        let Process { lifecycle, has_leader, .. } = process.as_mut().expect("a process");
        if let Some(data) = &disk.data {
            lifecycle.observe(data.summary(*has_leader));
        }
        lifecycle
    }

    /// Starts a process with the machine's flags, up to its first survey. Kills a running one first.
    pub fn launch(&mut self, at: usize) {
        let seed = self.serial() << 32;
        let machine = &mut self.machines[at];
        machine.has_crashed = false;
        // Only a member that heals itself stays up with damaged data.
        if machine.disk.damaged.is_some() && machine.flags.applicant.is_none() {
            machine.process = None;
            return;
        }
        if machine.disk.stored.agreement.incarnation == 0 {
            machine.disk.stored.agreement.incarnation = seed;
        }
        let (options, stored) = machine.read(seed);
        let replicated = machine.disk.data.as_ref().map(|data| data.summary(false));
        machine.process = Some(Process {
            lifecycle: Lifecycle::new(options, stored, replicated),
            runs: false,
            has_leader: false,
            admissions: Admissions::new(
                machine.flags.applicant.is_some().then_some(self.replacement_limit),
            ),
            warning: String::new(),
            wait_reason: String::new(),
            notices: 0,
            awaited_founder: None,
            last_listing: None,
            surveys: 0,
        });
        self.deliver(at, Event::Started);
    }

    /// Launches a process, and lets it make its first survey.
    pub fn start(&mut self, at: usize) {
        self.launch(at);
        // As in the program, a start returns only after its force. The others call once meanwhile.
        let process = self.machines[at].process.as_ref();
        if process.is_some_and(|it| it.lifecycle.needs_force()) && self.caller_wait > 0 {
            self.survey(at);
            for peer in self.all().filter(|peer| *peer != at) {
                self.survey(peer);
                if let Some(id) = self.listed_by(peer, at) {
                    self.open_stream(peer, at, id);
                }
            }
            (1..self.caller_wait).for_each(|_| self.survey(at));
        }
        self.survey(at);
    }

    /// Lets a process make a survey, if it runs.
    pub fn survey(&mut self, at: usize) {
        let Some(process) = &self.machines[at].process else { return };
        if process.surveys == self.caller_wait {
            self.deliver(at, Event::CallersAwaited);
        }
        // An etcd keeps calling the members that it misses, but may be too late for a first survey.
        for peer in self.all() {
            if self.reaches_etcd(at, peer) && self.process_mut(at).surveys > 0 {
                self.deliver(at, Event::Called(self.imported.cluster_id, url(peer), None));
            }
        }
        self.process_mut(at).surveys += 1;
        // A period lasts for one round here, in which each process makes one survey.
        self.deliver(at, Event::NoticePeriodEnded);
        let mut survey = Survey::default();
        if let Some(caller) = self.all().find(|peer| self.calls_unproven(*peer, at)) {
            survey.note_unproven_caller(url(caller));
        }
        loop {
            let urls = self.lifecycle(at).to_ask(&survey);
            if urls.is_empty() {
                self.deliver(at, Event::Surveyed(survey));
                return self.note_awaited_founder(at);
            }
            urls.into_iter().for_each(|peer_url| self.ask(at, peer_url, &mut survey));
        }
    }

    /// Adds the answer from one URL to the survey of a process.
    pub fn ask(&mut self, at: usize, peer_url: String, survey: &mut Survey) {
        let runs = self.process_mut(at).runs;
        let introduces_itself = runs || self.lifecycle(at).introduction().is_some();
        let caller =
            self.data(at).filter(|_| introduces_itself).map(|data| data.identity.cluster_id);
        let peer = machine_at(&peer_url);
        let presence =
            if self.distrusts(at, peer) { Presence::Untrusted } else { Presence::Absent };
        let mut answer = Err(Unanswered { why: "no report".to_owned(), presence });
        if self.reaches_etcd(at, peer) {
            answer = Ok(Report::of_etcd(&peer_url, self.imported.clone()));
        } else if self.reaches(at, peer) {
            if let Some(cluster_id) = caller {
                self.deliver(peer, Event::Called(cluster_id, url(at), None));
            }
            if self.listed_by(peer, at).is_some() {
                self.process_mut(at).last_listing = self.data(peer).map(Data::members);
            }
            let mut hello = self.lifecycle(peer).hello();
            hello.is_leader = self.may_lead(peer);
            answer = Ok(Report::new(hello, Some(self.lifecycle(peer).list())));
        }
        survey.add(peer_url, answer);
    }

    pub fn deliver(&mut self, at: usize, event: Event) {
        self.decide(at, |lifecycle, effects| lifecycle.handle(event, effects));
    }

    /// Lets a lifecycle decide, and carries out its effects. Returns `None` if its process has
    /// ended, because then nobody gets the answer.
    pub fn decide<T>(
        &mut self,
        at: usize,
        decide: impl FnOnce(&mut Lifecycle, &mut Vec<Effect>) -> T,
    ) -> Option<T> {
        self.machines[at].process.as_ref()?;
        let mut effects = Vec::new();
        let answer = decide(self.lifecycle(at), &mut effects);
        let mut effects = VecDeque::from(effects);
        while self.machines[at].process.is_some() {
            let Some(effect) = effects.pop_front() else { return Some(answer) };
            self.check_effect(at, &effect);
            self.carry_out(at, effect);
        }
        None
    }

    fn carry_out(&mut self, at: usize, effect: Effect) {
        match effect {
            Effect::Run => self.process_mut(at).runs = true,
            Effect::Refuse(_) | Effect::Leave => self.machines[at].process = None,
            Effect::Restart(_) => {
                self.machines[at].process = None;
                self.machines[at].has_crashed = true;
            }
            Effect::Warn(text) => self.process_mut(at).warning = text,
            Effect::Wait(text) => self.process_mut(at).wait_reason = text,
            Effect::Learn(_) => {}
            Effect::ReadCopies => {
                let copies = self.machines[at].disk.copies.values();
                self.deliver(at, Event::CopiesRead(copies.map(|it| it.readable.clone()).collect()));
            }
            Effect::AskForAdmission(host, application) => {
                let ticket_at_url = self.lifecycle(at).hello().ticket;
                let answer = self.admit(machine_at(&host), &application, ticket_at_url);
                self.deliver(at, Event::AdmissionAnswered(answer));
            }
            Effect::AskToBind(host, incarnation) => {
                let answer = self.bind(machine_at(&host), self.machines[at].id(), incarnation);
                // The binding is durable on the others, also if its answer is lost.
                self.burn_fuse(at, 1);
                let members = answer.members.clone();
                self.deliver(at, Event::BindAnswered(host, Ok(answer)));
                if let Some((data, members)) = self.machines[at].disk.data.as_mut().zip(members) {
                    data.meet(&members);
                    data.joined = Arc::new(members);
                }
            }
            Effect::NotifyRival(host, hello) => {
                let rival = machine_at(&host);
                if self.reaches(at, rival) {
                    let report = Box::new(Report::new(*hello, None));
                    self.process_mut(rival).notices += 1;
                    self.deliver(rival, Event::Notified(report, url(at)));
                }
            }
            Effect::AskToDecline(record, founders) => {
                let mut declined = BTreeSet::new();
                for (id, peer_url) in founders {
                    let peer = machine_at(&peer_url);
                    let is_there = self.reaches(at, peer) && self.machines[peer].id() == id;
                    if is_there && self.decide(peer, |it, to| it.decline(&record, to)) == Some(true)
                    {
                        declined.insert(id);
                    }
                }
                self.deliver(at, Event::Declined(record, declined));
            }
            durable => {
                if !self.burn_fuse(at, 0) {
                    self.write(at, durable);
                    self.burn_fuse(at, 1);
                }
            }
        }
    }

    /// Counts durable steps, and crashes the process once its fuse has burnt down. Returns whether it did.
    pub fn burn_fuse(&mut self, at: usize, steps: usize) -> bool {
        let machine = &mut self.machines[at];
        machine.fuse = machine.fuse.map(|fuse| fuse.saturating_sub(steps));
        let has_burnt_down = machine.fuse.take_if(|fuse| *fuse == 0).is_some();
        if has_burnt_down {
            machine.process = None;
            machine.has_crashed = true;
        }
        has_burnt_down
    }

    fn write(&mut self, at: usize, effect: Effect) {
        let serial = self.serial();
        self.check_healing_effect(at, &effect);
        if let Effect::FoundByMajority(identity, _) = &effect {
            self.note_founder(identity);
        }
        let Disk { stored, data, damaged, copies, assigned_id, copied_incarnation } =
            &mut self.machines[at].disk;
        let first_data = |identity: Identity, founders| Data {
            is_older_copy: *copied_incarnation == Some(identity.incarnation),
            ..Data::new(identity, founders)
        };
        match effect {
            Effect::StoreAgreement(agreement) => stored.agreement = agreement,
            Effect::StoreLineage(lineage) => stored.lineage = lineage,
            Effect::StoreContacts(contacts) => stored.contacts = contacts,
            Effect::Mark(mark) => {
                stored.marks.retain(|present| discriminant(present) != discriminant(&mark));
                stored.marks.insert(mark);
            }
            Effect::Unmark(mark) => assert!(stored.marks.remove(&mark), "{mark:?} is not set"),
            Effect::FoundUnanimously(identity, record) => {
                *data = Some(first_data(identity, Some(machine::founding_members(&record))));
            }
            Effect::FoundByMajority(identity, founders) => {
                *data = Some(first_data(identity, Some(founders)));
            }
            Effect::DeleteCopy(copy) => drop(copies.remove(&copy.name)),
            Effect::SetAside(lineage) => {
                // Damage hits the state on machines with an even number, and the log on the others.
                let has_log = data.is_some() || at.is_multiple_of(2);
                let data = data.take().or(damaged.take()).expect("data");
                let term_history = has_log.then(|| data.term_history());
                let readable = SetAsideCopy { name: serial.to_string(), lineage, term_history };
                copies.insert(serial.to_string(), SetAside { data, readable });
                *stored = Stored { contacts: stored.contacts.clone(), ..Stored::default() };
            }
            Effect::AssignId(id) => *assigned_id = Some(id),
            Effect::Join(identity) => *data = Some(first_data(identity, None)),
            Effect::Force(identity, forks) => {
                let data = data.as_mut().expect("only data can be forced");
                data.identity = identity;
                let former = data.members();
                let members = forced_members(&former, &data.identity, &url(at), &forks);
                data.dismissed.extend(former.members.iter().cloned());
                let last = data.log.last().expect("only a log can be forced");
                data.log.push(last.next(serial, members, Alarms::clone(&last.alarms)));
                data.is_older_copy = false;
                self.has_other_origin = true;
            }
            other => panic!("{other:?} is not durable"),
        }
    }
}
