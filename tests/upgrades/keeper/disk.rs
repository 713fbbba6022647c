//! A state in a database of the application.

use std::path::Path;

use outrigger::OnDiskStateMachine;
use outrigger::store::{FingerprintJob, NodeEntries, StoreError};
use redb::{
    Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    WriteTransaction,
};

use crate::{Change, Rows};

type Table = redb::TableDefinition<'static, &'static [u8], &'static [u8]>;

const ROWS: Table = Table::new("rows");
const NODE: Table = Table::new("node");

pub(crate) struct Disk(Database);

impl Disk {
    pub(crate) fn rows(&self) -> Rows {
        let text = |bytes| String::from_utf8(bytes).expect("rows are text");
        let pairs = self.pairs(ROWS).expect("the database is readable");
        pairs.into_iter().map(|(key, value)| (text(key), text(value))).collect()
    }

    fn pairs(&self, table: Table) -> Result<NodeEntries, StoreError> {
        let reader = self.0.begin_read().map_err(StoreError::other)?;
        pairs(&reader, table).map_err(StoreError::other)
    }
}

fn pairs(reader: &ReadTransaction, table: Table) -> Result<NodeEntries, redb::Error> {
    let table = reader.open_table(table)?;
    let pairs = table.iter()?.map(|pair| {
        let (key, value) = pair?;
        Ok((key.value().to_vec(), value.value().to_vec()))
    });
    pairs.collect()
}

/// Sets or deletes a key, and returns the number of keys.
fn set(
    writer: &WriteTransaction,
    table: Table,
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<u64, redb::Error> {
    let mut table = writer.open_table(table)?;
    match value {
        Some(value) => table.insert(key, value)?,
        None => table.remove(key)?,
    };
    Ok(table.len()?)
}

fn create(dir: &Path) -> Result<Database, redb::Error> {
    let database = Database::create(dir.join("rows"))?;
    let writer = database.begin_write()?;
    writer.open_table(ROWS)?;
    writer.open_table(NODE)?;
    writer.commit()?;
    Ok(database)
}

fn copy(database: &Database, dir: &Path) -> Result<(), redb::Error> {
    let reader = database.begin_read()?;
    let copy = create(dir)?;
    let writer = copy.begin_write()?;
    for table in [ROWS, NODE] {
        for (key, value) in pairs(&reader, table)? {
            set(&writer, table, &key, Some(&value))?;
        }
    }
    Ok(writer.commit()?)
}

impl OnDiskStateMachine for Disk {
    type Command = Change;
    type Reply = u64;
    type Options = ();
    type Transaction<'a> = WriteTransaction;

    fn open(dir: &Path, (): &()) -> Result<Self, StoreError> {
        create(dir).map(Self).map_err(StoreError::other)
    }

    fn begin(&self) -> Result<WriteTransaction, StoreError> {
        let mut writer = self.0.begin_write().map_err(StoreError::other)?;
        writer.set_durability(Durability::None).map_err(StoreError::other)?;
        Ok(writer)
    }

    fn apply(writer: &mut WriteTransaction, (key, value): Change) -> Result<u64, StoreError> {
        let value = value.as_deref().map(str::as_bytes);
        set(writer, ROWS, key.as_bytes(), value).map_err(StoreError::other)
    }

    fn set_node_entry(
        writer: &mut WriteTransaction,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), StoreError> {
        set(writer, NODE, key, value).map(drop).map_err(StoreError::other)
    }

    fn commit(&self, writer: WriteTransaction) -> Result<(), StoreError> {
        writer.commit().map_err(StoreError::other)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.0.begin_write().map_err(StoreError::other)?.commit().map_err(StoreError::other)
    }

    fn node_entries(&self) -> Result<NodeEntries, StoreError> {
        self.pairs(NODE)
    }

    fn copy_to(&self, dir: &Path) -> Result<(), StoreError> {
        copy(&self.0, dir).map_err(StoreError::other)
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let entries = self.pairs(ROWS)?.into_iter().map(Ok::<_, StoreError>);
        Ok(Some(FingerprintJob::of_entries(entries)))
    }
}
