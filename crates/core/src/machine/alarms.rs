//! Alarms: conditions that members raise and an operator disarms.

use crate::proto::{
    Alarms, SetAlarm,
    etcdserverpb::{AlarmMember, AlarmType},
};

/// Returns the alarms after raising or disarming one, or `None` if nothing changes. Raising no
/// alarm, or one of an unknown kind, changes nothing.
pub(super) fn set(alarms: &Alarms, set: &SetAlarm) -> Option<Alarms> {
    let given = AlarmMember { member_id: set.member, alarm: set.alarm };
    let order = |alarm: &AlarmMember| (alarm.member_id, alarm.alarm);
    let place = alarms.alarms.binary_search_by_key(&order(&given), order);
    let mut after = alarms.clone();
    match (place, set.active) {
        (Err(place), true) if is_known(set.alarm) => after.alarms.insert(place, given),
        (Ok(place), false) => drop(after.alarms.remove(place)),
        _ => return None,
    }
    Some(after)
}

/// Returns whether an alarm of this kind is raised, for any member.
pub(super) fn is_raised(alarms: &Alarms, kind: AlarmType) -> bool {
    alarms.alarms.iter().any(|alarm| alarm.alarm() == kind)
}

/// Returns whether this member is marked corrupt by the CORRUPT alarm: its state differs from that
/// of a majority, and none of its data can be trusted.
pub fn is_marked_corrupt(alarms: &Alarms, member: u64) -> bool {
    alarms.alarms.iter().any(|alarm| {
        alarm.member_id == member && alarm.alarm() == AlarmType::Corrupt && member != 0
    })
}

fn is_known(alarm: i32) -> bool {
    AlarmType::try_from(alarm).is_ok_and(|alarm| alarm != AlarmType::None)
}
