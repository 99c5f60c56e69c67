-- Usage has a cost. A budget in money is leased like one in tokens, but its size comes with the replica's report.

ALTER TABLE usage ADD COLUMN cost_nanousd bigint NOT NULL DEFAULT 0, ADD COLUMN unpriced_requests bigint NOT NULL DEFAULT 0;

CREATE OR REPLACE FUNCTION sync(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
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
                coalesce(budget, (SELECT CASE WHEN k.account = r.account THEN tokens_per_day ELSE (key_budgets ->> r.account)::bigint END
                 FROM api_keys k WHERE k.account = split_part(r.account, '/', 1) AND record IS NOT NULL))
                - (SELECT coalesce(sum(greatest(q.granted, q.spent)), 0) FROM quotas q
                   WHERE (q.day, q.account) = (r.day, r.account) AND replica <> me)))
            WHEN lease < held AND may_release THEN lease
            ELSE held
        END,
        spent, requests
    FROM jsonb_to_recordset(request -> 'reports')
            AS r (day integer, account text, spent bigint, requests bigint, lease bigint, budget bigint),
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

CREATE OR REPLACE FUNCTION upload(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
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
    SELECT DISTINCT ON (1, 2, 3, 4) day, account, machine, model, coalesce(request ->> 'usage_replica', me),
        requests, input_tokens, cached_tokens, output_tokens, engine_ms, coalesce(cost_nanousd, 0), coalesce(unpriced_requests, 0)
    FROM jsonb_to_recordset(request -> 'usage') AS r (day integer, account text, machine text, model text, usage jsonb),
        jsonb_to_record(r.usage)
            AS counters (requests bigint, input_tokens bigint, cached_tokens bigint, output_tokens bigint, engine_ms bigint,
                cost_nanousd bigint, unpriced_requests bigint)
    ON CONFLICT (day, account, machine, model, replica) DO UPDATE
    SET (requests, input_tokens, cached_tokens, output_tokens, engine_ms, cost_nanousd, unpriced_requests)
        = (excluded.requests, excluded.input_tokens, excluded.cached_tokens, excluded.output_tokens, excluded.engine_ms,
            excluded.cost_nanousd, excluded.unpriced_requests)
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

CREATE OR REPLACE FUNCTION usage_between(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_object('day', day, 'account', account, 'machine', machine, 'model', model, 'usage', jsonb_build_object(
            'requests', sum(requests), 'input_tokens', sum(input_tokens), 'cached_tokens', sum(cached_tokens),
            'output_tokens', sum(output_tokens), 'engine_ms', sum(engine_ms),
            'cost_nanousd', sum(cost_nanousd), 'unpriced_requests', sum(unpriced_requests)))
        FROM usage WHERE day = ANY (ARRAY(SELECT generate_series((request ->> 'first')::integer, (request ->> 'last')::integer)))
            AND (request ->> 'account' IS NULL OR split_part(account, '/', 1) = request ->> 'account')
        GROUP BY day, account, machine, model));
END $$;
