//! Persistent bootstrap state of a founder (initial member) before its cluster exists.

use crate::{
    error::Fatal,
    proto::FoundingRecord,
    storage::{Batch, Engine, Family, keys},
};

use super::Recovered;

/// The bootstrap record that a founder has agreed to, and the clusters that it has promised
/// never to join.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Agreement {
    /// Random number that distinguishes this data from any other data of the same member.
    pub incarnation: u64,
    /// The bootstrap record that it has agreed to.
    pub prepared: Option<FoundingRecord>,
    /// Ids of clusters that it never joins while it has this incarnation.
    pub declined: Vec<u64>,
    /// Its earlier incarnations, which no longer take part in anything.
    pub former: Vec<u64>,
}

impl Agreement {
    /// Reads the stored state.
    ///
    /// # Errors
    /// When the disk refuses a read or the content is damaged.
    pub fn read<E: Engine>(
        engine: &E,
        incarnation: u64,
        recovered: &Recovered,
    ) -> Result<Self, Fatal> {
        Ok(Self {
            incarnation,
            prepared: recovered.prepared.clone(),
            declined: numbers(engine, keys::DECLINED)?,
            former: numbers(engine, keys::FORMER_INCARNATIONS)?,
        })
    }

    /// Replaces the stored state durably and atomically.
    ///
    /// # Errors
    /// When the disk refuses the write.
    pub fn store<E: Engine>(&self, engine: &E) -> Result<(), Fatal> {
        let mut batch = Batch::default();
        let incarnation = self.incarnation.to_be_bytes().to_vec();
        batch.put(Family::State, keys::INCARNATION, incarnation);
        match &self.prepared {
            Some(record) => {
                batch.put(Family::State, keys::FOUNDING, prost::Message::encode_to_vec(record));
            }
            None => batch.delete(Family::State, keys::FOUNDING),
        }
        for (key, numbers) in
            [(keys::DECLINED, &self.declined), (keys::FORMER_INCARNATIONS, &self.former)]
        {
            // Most founders have none. Deleting the keys then keeps the database the same as
            // in earlier versions.
            match numbers.is_empty() {
                true => batch.delete(Family::State, key),
                false => {
                    let bytes: Vec<u8> = numbers.iter().flat_map(|n| n.to_be_bytes()).collect();
                    batch.put(Family::State, key, bytes);
                }
            }
        }
        engine.write(batch, true)
    }
}

fn numbers<E: Engine>(engine: &E, key: &[u8]) -> Result<Vec<u64>, Fatal> {
    let Some(value) = engine.get(Family::State, key)? else { return Ok(Vec::new()) };
    let (numbers, rest) = value.as_chunks::<8>();
    if !rest.is_empty() {
        let name = String::from_utf8_lossy(key);
        return Err(Fatal::corrupt(format!("the stored {name} cannot be decoded")));
    }
    Ok(numbers.iter().map(|number| u64::from_be_bytes(*number)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        proto::Founder,
        raftlog::store_incarnation,
        storage::{Reader as _, memory::MemoryEngine},
    };

    #[test]
    fn a_stored_agreement_is_read_back_without_remains_of_the_former_one() {
        let engine = MemoryEngine::default();
        store_incarnation(&engine, 5).expect("stored");
        let founder = Founder { id: 1, peer_url: "http://a:1".to_owned(), incarnation: 7 };
        let agreement = Agreement {
            incarnation: 7,
            prepared: Some(FoundingRecord { founders: vec![founder] }),
            declined: vec![3, u64::MAX],
            former: vec![5],
        };
        let read = || {
            let recovered = Recovered::read(&engine).expect("readable");
            Agreement::read(&engine, recovered.incarnation.expect("drawn"), &recovered)
        };
        for agreement in [agreement, Agreement { incarnation: 7, ..Agreement::default() }] {
            agreement.store(&engine).expect("stored");
            assert_eq!(read().as_ref(), Ok(&agreement));
        }
        assert_eq!(engine.get(Family::State, keys::DECLINED), Ok(None));
    }
}
