for journal in delete truncate persist wal; do
    db="$ONE/$journal.db"
    # The pragma prints the mode in effect, so this check fails if a mode is unsupported.
    [ "$(sqlite3 "$db" "pragma journal_mode=$journal")" = "$journal" ]
    sqlite3 "$db" 'create table t(a integer primary key, b)'
    for i in 1 2 3; do
        sqlite3 "$db" "begin; with recursive n(i) as (select 1 union all select i+1 from n where i<3000)
            insert into t(b) select hex(randomblob(50)) from n; commit; delete from t where a%7=$i"
    done
    sqlite3 "$db" 'begin; delete from t; rollback; vacuum'
    [ "$(sqlite3 "$db" 'pragma integrity_check')" = ok ]
    # The second mount must see a complete database.
    cp "$OTHER/$journal.db" copy.db
    [ "$(sqlite3 copy.db 'select count(*) from t')" = "$(sqlite3 "$db" 'select count(*) from t')" ]
    rm copy.db
done
# Two processes on the same mount are serialized by file locks.
add='for i in $(seq 20); do sqlite3 -cmd ".timeout 60000" "$0" "insert into t(b) values (0)"; done'
sqlite3 "$ONE/delete.db" 'delete from t'
bash -euc "$add" "$ONE/delete.db" &
bash -euc "$add" "$ONE/delete.db"
wait $!
[ "$(sqlite3 "$ONE/delete.db" 'select count(*) from t')" = 40 ]
