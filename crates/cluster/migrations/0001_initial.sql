-- Every operation is one function from JSON to JSON. It takes one round trip and is one transaction, so a replica that
-- is cut off holds no lock. The arguments and results are the types in src/protocol.rs.

CREATE TABLE cluster_info (
    is_singleton boolean PRIMARY KEY DEFAULT true CHECK (is_singleton),
    id uuid NOT NULL DEFAULT gen_random_uuid(),
    owner_token text NOT NULL,
    -- Incremented by each change of a key. The row lock makes changes commit in this order.
    revision bigint NOT NULL DEFAULT 0
);

CREATE TABLE api_keys (
    digest text PRIMARY KEY,
    name text NOT NULL,
    account text NOT NULL,
    tokens_per_day bigint,
    -- Null once revoked. The row stays, so that an old data directory cannot import the key again.
    record text,
    revision bigint NOT NULL
);
CREATE UNIQUE INDEX ON api_keys (name) WHERE record IS NOT NULL;
CREATE UNIQUE INDEX ON api_keys (account) WHERE record IS NOT NULL;
CREATE INDEX ON api_keys (revision);

CREATE TABLE replicas (
    -- Id of the replica's transparency log.
    id text PRIMARY KEY,
    name text NOT NULL,
    -- Fencing token: a delayed statement from an earlier connection must not change a lease.
    epoch bigint NOT NULL DEFAULT 0,
    seen_at timestamptz NOT NULL DEFAULT now(),
    is_stopped boolean NOT NULL DEFAULT false
);

CREATE VIEW replica_states AS
SELECT id, name,
    CASE WHEN is_stopped THEN 'stopped' WHEN seen_at > now() - interval '10 s' THEN 'live' ELSE 'unreachable' END AS state
FROM replicas;

CREATE TABLE quotas (
    day integer,
    account text,
    replica text,
    -- The lease: an upper bound on this replica's spending on that day, in tokens.
    granted bigint NOT NULL,
    spent bigint NOT NULL,
    requests bigint NOT NULL,
    changed_by xid8 NOT NULL DEFAULT pg_current_xact_id(),
    PRIMARY KEY (day, account, replica)
) WITH (fillfactor = 70);

-- Each replica's running totals, not increments, so a repeated upload counts nothing twice.
CREATE TABLE usage (
    day integer,
    account text,
    machine text,
    model text,
    replica text,
    requests bigint NOT NULL,
    input_tokens bigint NOT NULL,
    cached_tokens bigint NOT NULL,
    output_tokens bigint NOT NULL,
    engine_ms bigint NOT NULL,
    PRIMARY KEY (day, account, machine, model, replica)
) WITH (fillfactor = 70);

-- Separate from `replicas`, so that a long upload does not delay a sync.
CREATE TABLE logs (
    replica text PRIMARY KEY,
    size bigint NOT NULL DEFAULT 0,
    checkpoint text,
    usage_day integer NOT NULL DEFAULT 0,
    last_erasure bigint NOT NULL,
    complete_uploads bigint NOT NULL DEFAULT 0
);

CREATE TABLE signing_keys (
    replica text,
    public_key text,
    is_active boolean NOT NULL,
    rotation jsonb,
    PRIMARY KEY (replica, public_key)
);

CREATE TABLE tiles (
    replica text,
    level integer,
    index bigint,
    hashes bytea NOT NULL,
    PRIMARY KEY (replica, level, index)
);

CREATE TABLE envelopes (
    id bytea PRIMARY KEY,
    position bigint GENERATED ALWAYS AS IDENTITY UNIQUE,
    replica text NOT NULL,
    index bigint NOT NULL,
    at_ms bigint NOT NULL,
    stored_ms bigint NOT NULL,
    head bytea NOT NULL,
    owner text,
    account text GENERATED ALWAYS AS (split_part(owner, '#', 1)) STORED,
    conversation text,
    salt bytea,
    -- Compressed as in the replica's store. Null if erased, pruned or never stored.
    body bytea
);
CREATE INDEX ON envelopes (at_ms, id);
CREATE INDEX ON envelopes (account, position);
CREATE INDEX ON envelopes (conversation) WHERE conversation IS NOT NULL;
CREATE INDEX ON envelopes (stored_ms) WHERE body IS NOT NULL;

CREATE TABLE erasures (
    -- Unix microseconds. A sequence would repeat numbers after a restore, and replicas would skip those erasures.
    id bigint PRIMARY KEY,
    selection jsonb NOT NULL
);

CREATE FUNCTION now_us() RETURNS bigint LANGUAGE sql AS $$
    SELECT (extract(epoch FROM clock_timestamp()) * 1e6)::bigint
$$;

CREATE FUNCTION put_key(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    new api_keys := jsonb_populate_record(NULL::api_keys, request);
    other text;
BEGIN
    UPDATE cluster_info SET revision = revision + 1 RETURNING revision INTO new.revision;
    NOTIFY bizra_sync;
    IF EXISTS (SELECT FROM api_keys WHERE digest = new.digest) THEN
        UPDATE api_keys SET (tokens_per_day, record, revision) = (new.tokens_per_day, new.record, new.revision)
        WHERE digest = new.digest AND record IS NOT NULL;
        RETURN CASE WHEN FOUND THEN '"stored"' ELSE '"revoked"' END;
    END IF;
    SELECT name INTO other FROM api_keys WHERE record IS NOT NULL AND (name = new.name OR account = new.account);
    IF FOUND THEN
        RETURN jsonb_build_object('exists', other);
    END IF;
    INSERT INTO api_keys VALUES (new.*);
    RETURN '"stored"';
END $$;

CREATE FUNCTION put_token(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    UPDATE cluster_info SET owner_token = request #>> '{}';
    NOTIFY bizra_sync;
    SELECT NULL::jsonb
$$;

CREATE FUNCTION register(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    cluster_id text;
    my_epoch bigint;
    key jsonb;
BEGIN
    IF getdatabaseencoding() NOT IN ('UTF8', 'SQL_ASCII') THEN
        RAISE 'the database has the encoding %; create it with UTF8', getdatabaseencoding();
    END IF;
    INSERT INTO cluster_info (owner_token) VALUES (request ->> 'owner_token') ON CONFLICT DO NOTHING;
    SELECT id INTO cluster_id FROM cluster_info FOR UPDATE;
    IF cluster_id <> request ->> 'cluster' AND NOT (request ->> 'is_joining')::boolean THEN
        RAISE 'the database belongs to another cluster; correct the URL, or restart with cluster.may_leave = true to join it';
    END IF;
    IF EXISTS (SELECT FROM envelopes WHERE id = (request ->> 'first_envelope')::bytea AND replica <> me) THEN
        RAISE 'this data directory is a copy of another replica from before it joined, so its usage would count twice; use an empty one';
    END IF;
    FOR key IN SELECT jsonb_array_elements(request -> 'keys') LOOP
        CONTINUE WHEN EXISTS (SELECT FROM api_keys WHERE digest = key ->> 'digest');
        CONTINUE WHEN put_key(key) = '"stored"';
        IF cluster_id IS DISTINCT FROM request ->> 'cluster' THEN
            RAISE 'this node and the other replicas have different API keys named %; revoke theirs, or start this node alone and revoke its own',
                key ->> 'name';
        END IF;
    END LOOP;
    INSERT INTO replicas AS old (id, name) VALUES (me, request ->> 'name')
    ON CONFLICT (id) DO UPDATE SET (name, epoch) = (excluded.name, old.epoch + 1)
    RETURNING epoch INTO my_epoch;
    INSERT INTO logs (replica, last_erasure) SELECT me, coalesce(max(id), 0) FROM erasures ON CONFLICT DO NOTHING;
    RETURN jsonb_build_object(
        'cluster', cluster_id, 'epoch', my_epoch, 'last_erasure', (SELECT last_erasure FROM logs WHERE replica = me));
END $$;

CREATE FUNCTION sync(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    today integer := request ->> 'day';
    is_stopping boolean := request ->> 'is_stopping';
    may_release boolean := request ->> 'may_release';
    known_revision bigint := request #>> '{cursor,revision}';
    -- Transactions commit out of order, so the cursor is the oldest one that was still running at the last sync.
    since xid8 := request #>> '{cursor,xmin}';
    live text[];
BEGIN
    UPDATE replicas SET (seen_at, is_stopped) = (now(), (request ->> 'is_stopped')::boolean)
    WHERE id = me AND epoch = (request ->> 'epoch')::bigint;
    IF NOT FOUND THEN
        RAISE 'another connection has registered as this replica; give each replica its own data directory';
    END IF;
    IF (request #>> '{cursor,table_oid}')::bigint NOT IN (0, 'api_keys'::regclass::bigint)
        OR known_revision > (SELECT revision FROM cluster_info) THEN
        RAISE 'the database was restored from a backup';
    END IF;
    IF request @? '$.reports[*].lease' THEN
        PERFORM pg_advisory_xact_lock('quotas'::regclass::bigint);
    END IF;
    INSERT INTO quotas AS old (day, account, replica, granted, spent, requests)
    SELECT day, account, me,
        CASE
            WHEN lease > held THEN least(lease, greatest(held,
                (SELECT tokens_per_day FROM api_keys k WHERE k.account = r.account AND record IS NOT NULL)
                - (SELECT coalesce(sum(greatest(q.granted, q.spent)), 0) FROM quotas q
                   WHERE (q.day, q.account) = (r.day, r.account) AND replica <> me)))
            WHEN lease < held AND may_release THEN lease
            ELSE held
        END,
        spent, requests
    FROM jsonb_to_recordset(request -> 'reports') AS r (day integer, account text, spent bigint, requests bigint, lease bigint),
        LATERAL (SELECT coalesce(sum(granted), 0) AS held FROM quotas q
                 WHERE (q.day, q.account, replica) = (r.day, r.account, me)) AS own
    ON CONFLICT (day, account, replica) DO UPDATE
    SET (granted, spent, requests, changed_by)
        = (excluded.granted, greatest(old.spent, excluded.spent), old.requests + excluded.requests, excluded.changed_by);
    IF is_stopping AND may_release THEN
        UPDATE quotas SET (granted, changed_by) = (0, DEFAULT) WHERE day >= today AND replica = me AND granted > 0;
    END IF;
    IF (request ->> 'is_urgent')::boolean THEN
        NOTIFY bizra_sync;
    END IF;

    live := ARRAY(SELECT id FROM replica_states WHERE state = 'live' ORDER BY id);
    IF to_jsonb(live) <> request #> '{cursor,live}' THEN
        since := '0';
    END IF;
    RETURN (
        SELECT jsonb_build_object(
            'cursor', jsonb_build_object(
                'revision', revision, 'live', live, 'table_oid', 'api_keys'::regclass::bigint,
                'xmin', pg_snapshot_xmin(pg_current_snapshot())::text::bigint),
            'owner_token', owner_token,
            'keys', ARRAY(
                SELECT jsonb_build_array(digest, record) FROM api_keys
                WHERE revision > known_revision AND (known_revision > 0 OR record IS NOT NULL)),
            'updates', ARRAY(
                SELECT jsonb_build_object('day', day, 'account', account) || to_jsonb(sums)
                FROM (SELECT day, account FROM quotas WHERE day >= today AND changed_by >= since AND replica <> me
                      UNION SELECT day, account
                      FROM jsonb_to_recordset(request -> 'reports') AS r (day integer, account text, lease bigint)
                      WHERE lease IS NOT NULL) AS changed,
                    LATERAL (
                        SELECT coalesce(sum(granted) FILTER (WHERE replica = me), 0) AS granted,
                            coalesce(sum(spent) FILTER (WHERE replica <> me), 0) AS spent_elsewhere,
                            coalesce(sum(requests) FILTER (WHERE replica <> me), 0) AS requests_elsewhere,
                            coalesce(sum(granted - spent) FILTER (WHERE granted > spent AND replica <> ALL (live)), 0) AS stranded
                        FROM quotas q WHERE (q.day, q.account) = (changed.day, changed.account)) AS sums))
        FROM cluster_info);
END $$;

CREATE FUNCTION upload(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    applied bigint := request ->> 'last_erasure';
    segment jsonb := request -> 'segment';
    log logs;
    pending jsonb;
BEGIN
    PERFORM pg_advisory_xact_lock_shared('erasures'::regclass::bigint);
    SELECT * INTO STRICT log FROM logs WHERE replica = me FOR UPDATE;
    SELECT jsonb_build_object('id', id, 'selection', selection, 'age_ms', (now_us() - id) / 1000) INTO pending
    FROM erasures WHERE id > applied ORDER BY id LIMIT 1;

    INSERT INTO usage AS old
    SELECT DISTINCT ON (1, 2, 3, 4) day, account, machine, model, coalesce(request ->> 'usage_replica', me), counters.*
    FROM jsonb_to_recordset(request -> 'usage') AS r (day integer, account text, machine text, model text, usage jsonb),
        jsonb_to_record(r.usage)
            AS counters (requests bigint, input_tokens bigint, cached_tokens bigint, output_tokens bigint, engine_ms bigint)
    ON CONFLICT (day, account, machine, model, replica) DO UPDATE
    SET (requests, input_tokens, cached_tokens, output_tokens, engine_ms)
        = (excluded.requests, excluded.input_tokens, excluded.cached_tokens, excluded.output_tokens, excluded.engine_ms)
    -- A delayed statement must not replace newer totals. Credits are negative.
    WHERE abs(excluded.requests) >= abs(old.requests);

    -- Until the replica has applied every erasure, its envelopes may contain text that must not come back.
    IF pending IS NULL AND log.size = (segment ->> 'start')::bigint THEN
        INSERT INTO envelopes (id, replica, index, at_ms, stored_ms, head, owner, conversation, salt, body)
        SELECT id, me, index, at_ms, stored_ms, head, owner, conversation, salt, body
        FROM jsonb_populate_recordset(NULL::envelopes, segment -> 'envelopes')
        ON CONFLICT (id) DO NOTHING;
        INSERT INTO tiles SELECT me, level, index, hashes FROM jsonb_populate_recordset(NULL::tiles, segment -> 'tiles')
        ON CONFLICT (replica, level, index) DO UPDATE SET hashes = excluded.hashes;
        INSERT INTO signing_keys AS old
        SELECT me, public_key, is_active, rotation FROM jsonb_populate_recordset(NULL::signing_keys, segment -> 'keys')
        ON CONFLICT (replica, public_key) DO UPDATE SET (is_active, rotation) = (excluded.is_active, excluded.rotation)
        WHERE old IS DISTINCT FROM excluded;
        log.size := segment ->> 'end';
        log.checkpoint := segment ->> 'checkpoint';
    END IF;
    UPDATE logs SET size = log.size, checkpoint = log.checkpoint,
        last_erasure = CASE WHEN (request ->> 'is_compacted')::boolean THEN applied ELSE last_erasure END,
        usage_day = coalesce((request ->> 'usage_day')::integer, usage_day),
        complete_uploads = complete_uploads + (pending IS NULL AND (request ->> 'is_complete')::boolean)::integer
    WHERE replica = me RETURNING * INTO log;
    RETURN jsonb_build_object('size', log.size, 'checkpoint', log.checkpoint, 'usage_day', log.usage_day, 'erasure', pending);
END $$;

CREATE FUNCTION request_uploads(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    NOTIFY bizra_upload;
    SELECT coalesce(jsonb_object_agg(id, complete_uploads), '{}') FROM replica_states JOIN logs ON replica = id WHERE state = 'live'
$$;

CREATE FUNCTION erase(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    erased bigint;
    ids bytea[] := ARRAY(SELECT jsonb_array_elements_text(request -> 'ids')::bytea);
BEGIN
    PERFORM pg_advisory_xact_lock('erasures'::regclass::bigint);
    INSERT INTO erasures SELECT greatest(max(id) + 1, now_us()), request FROM erasures;
    UPDATE envelopes SET (body, salt) = (NULL, NULL)
    WHERE body IS NOT NULL AND (request = '"all"' OR account = request ->> 'account' OR id = ANY (ids));
    GET DIAGNOSTICS erased = ROW_COUNT;
    RETURN to_jsonb(erased);
END $$;

CREATE FUNCTION prune(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    -- The earlier of two clocks, so that one wrong clock deletes nothing.
    now_ms bigint := least(now_us() / 1000, (request ->> 'now_ms')::bigint);
    today integer := now_ms / 86400000;
BEGIN
    DELETE FROM quotas WHERE day < today - 1;
    DELETE FROM usage WHERE day < today - (request ->> 'usage_days')::integer;
    UPDATE envelopes SET (body, salt) = (NULL, NULL) WHERE id = ANY (ARRAY(
        SELECT id FROM envelopes
        WHERE body IS NOT NULL AND (stored_ms < now_ms - (request ->> 'age_ms_max')::bigint
            OR replica = request ->> 'replica' AND stored_ms < (request ->> 'pruned_until_ms')::bigint)
        LIMIT 100000 FOR UPDATE SKIP LOCKED));
    RETURN NULL;
END $$;

CREATE FUNCTION usage_between(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_object('day', day, 'account', account, 'machine', machine, 'model', model, 'usage', jsonb_build_object(
            'requests', sum(requests), 'input_tokens', sum(input_tokens), 'cached_tokens', sum(cached_tokens),
            'output_tokens', sum(output_tokens), 'engine_ms', sum(engine_ms)))
        FROM usage WHERE day = ANY (ARRAY(SELECT generate_series((request ->> 'first')::integer, (request ->> 'last')::integer)))
            AND (request ->> 'account' IS NULL OR account = request ->> 'account')
        GROUP BY day, account, machine, model));
END $$;

CREATE FUNCTION list_replicas(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(ARRAY(
        SELECT jsonb_build_object('log', id, 'name', name, 'state', state, 'log_size', size,
            'has_pending_erasure', EXISTS (SELECT FROM erasures e WHERE e.id > last_erasure),
            'keys', ARRAY(SELECT to_jsonb(k) FROM signing_keys k WHERE k.replica = id ORDER BY public_key))
        FROM replica_states JOIN logs ON replica = id ORDER BY name, id))
$$;

CREATE FUNCTION find_envelope(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(e) FROM envelopes e WHERE id = (request #>> '{}')::bytea
$$;

-- An inclusion proof needs two tiles of each level: the one above the entry, and the last one.
CREATE FUNCTION find_proof(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT jsonb_build_object('index', e.index, 'size', size, 'checkpoint', checkpoint,
        'keys', ARRAY(SELECT to_jsonb(k) FROM signing_keys k WHERE k.replica = e.replica),
        'tiles', ARRAY(
            SELECT to_jsonb(t) FROM generate_series(0, 6) AS l JOIN tiles t
            ON (t.replica, t.level) = (e.replica, l) AND t.index = ANY (ARRAY[e.index >> (8 * l + 8), size >> (8 * l + 8)])))
    FROM envelopes e JOIN logs USING (replica) WHERE id = (request #>> '{}')::bytea
$$;

CREATE FUNCTION list_turns(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(ARRAY(
        SELECT jsonb_build_array(replica, id) FROM envelopes WHERE conversation = request ->> 'conversation'
        ORDER BY index DESC LIMIT (request ->> 'limit')::integer))
$$;

CREATE FUNCTION list_envelopes(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    after_id bytea := (request ->> 'after')::bytea;
    after_ms bigint := (SELECT at_ms FROM envelopes WHERE id = after_id);
BEGIN
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_array(id, head) FROM envelopes
        WHERE at_ms >= (request ->> 'since_ms')::bigint AND (after_id IS NULL OR (at_ms, id) < (after_ms, after_id))
        ORDER BY at_ms DESC, id DESC LIMIT (request ->> 'limit')::integer));
END $$;

CREATE FUNCTION scan_envelopes(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_array(position, to_jsonb(page)) FROM (
            SELECT *, sum(length(body)) OVER (ORDER BY position DESC ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS bytes_before
            FROM envelopes
            WHERE position < (request ->> 'before')::bigint AND (request ->> 'account' IS NULL OR account = request ->> 'account')
            ORDER BY position DESC LIMIT (request ->> 'limit')::integer) AS page
        WHERE coalesce(bytes_before, 0) < (request ->> 'bytes_max')::bigint ORDER BY position DESC));
END $$;
