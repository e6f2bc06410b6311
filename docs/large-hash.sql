-- The fields of the hash :key, if that lies in pages. For SQLite 3.42 or later; shard-file.md has the layout.
-- ('0x' || hex(bytes)) ->> '$' reads a number, and json_each of a run of zeros counts up to one.
WITH RECURSIVE
  head(bytes, prefix) AS MATERIALIZED (
    SELECT value, char(0) || 'p' || lower(hex(substr(value, 2, 8))) || '.' FROM kv JOIN outrigger_type USING (key, upd)
    WHERE key = :key AND type = 'hash' AND substr(value, 1, 1) = x'02'),
  node(page, cells, count) AS MATERIALIZED (
    SELECT *, ('0x' || hex(substr(cells, 2, 4))) ->> '$' FROM (
      SELECT '', substr(bytes, 32) AS cells FROM head UNION ALL
      SELECT key, substr(value, 10) FROM head, kv WHERE key > prefix AND key < prefix || 'g')),
  part(page, place, bytes) AS MATERIALIZED (
    SELECT page, place, substr(cells, 6 + 4 * count + start, end - start) FROM (
      SELECT *, key AS place, iif(key, ('0x' || hex(substr(cells, 2 + 4 * key, 4))) ->> '$', 0) AS start,
        ('0x' || hex(substr(cells, 6 + 4 * key, 4))) ->> '$' AS end
      FROM node, json_each('[' || replace(hex(zeroblob(count)), '00', '0,') || ']'))),
  -- One more mark than there are keeps all that lies behind the last.
  mark(page, place, kept, removed, added) AS (
    SELECT page, key, ('0x' || hex(substr(marks, 1 + 12 * key, 4))) ->> '$', ('0x' || hex(substr(marks, 5 + 12 * key, 4))) ->> '$',
      ('0x' || hex(substr(marks, 9 + 12 * key, 4))) ->> '$'
    FROM (SELECT page, unhex(hex(bytes) || 'FFFFFFFF0000000000000000') AS marks FROM part WHERE place = 0),
      json_each('[' || replace(hex(zeroblob(length(marks) / 12)), '00', '0,') || ']')),
  -- Where each mark begins: in the node's result, among its children's cells, and among its own.
  stretch(page, kept, added, rank, below, own) AS MATERIALIZED (
    SELECT page, kept, added, sum(kept + added) OVER w - kept - added, sum(kept + removed) OVER w - kept - removed, sum(added) OVER w - added
    FROM mark WINDOW w AS (PARTITION BY page ORDER BY place)),
  child(page, child, start, end) AS MATERIALIZED (
    SELECT page, child, sum(length) OVER w - length, sum(length) OVER w FROM (
      SELECT page, place, prefix || printf('%x', ('0x' || hex(substr(part.bytes, 1, 8))) ->> '$') AS child,
        ('0x' || hex(substr(part.bytes, 25, 4))) ->> '$' AS length
      FROM part, head WHERE place > 1)
    WINDOW w AS (PARTITION BY page ORDER BY place)),
  -- The ranks from `low` to `high` of a page come from a child, where they are less by `shift`.
  link(page, child, low, high, shift) AS MATERIALIZED (
    SELECT page, child, rank + max(start - below, 0), rank + min(end - below, kept), rank - below + start
    FROM stretch JOIN child USING (page) WHERE start < below + kept AND below < end),
  -- The ranks of each page that are still part of the hash.
  live(page, low, high) AS (
    SELECT '', 0, 1 << 40 UNION ALL
    SELECT child, max(live.low, link.low) - shift, min(live.high, link.high) - shift
    FROM live JOIN link USING (page) WHERE max(live.low, link.low) < min(live.high, link.high)),
  run(page, first, count) AS MATERIALIZED (
    SELECT page, own + max(low - rank - kept, 0), min(high, rank + kept + added) - max(low, rank + kept)
    FROM live JOIN stretch USING (page) WHERE max(low, rank + kept) < min(high, rank + kept + added)),
  cell(bytes) AS MATERIALIZED (
    SELECT substr(bytes, 6 + 4 * (('0x' || hex(substr(bytes, 2, 4))) ->> '$') + start, end - start) FROM (
      SELECT bytes, iif(first + key, ('0x' || hex(substr(bytes, 2 + 4 * (first + key), 4))) ->> '$', 0) AS start,
        ('0x' || hex(substr(bytes, 6 + 4 * (first + key), 4))) ->> '$' AS end
      FROM part JOIN run USING (page), json_each('[' || replace(hex(zeroblob(count)), '00', '0,') || ']') WHERE place = 1))
SELECT CAST(substr(bytes, 9, length) AS TEXT) AS field, CAST(substr(bytes, 9 + length) AS TEXT) AS value
FROM (SELECT bytes, ('0x' || hex(substr(bytes, 5, 4))) ->> '$' AS length FROM cell);
