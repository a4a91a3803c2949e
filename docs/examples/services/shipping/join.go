// Joins a caller's transaction, as docs/reference/tickets.md describes. A resolver commits or rolls back the branch.

package main

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"database/sql"
	"database/sql/driver"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const name = `[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?`

var (
	ticketFormat = regexp.MustCompile(`^(1\.([0-9a-f]{16})\.([0-9a-f]{12}7[0-9a-f]{3}[89ab][0-9a-f]{15})\.([0-9a-f]{16})\.(` + name + `)\.` +
		`(0|[1-9][0-9]{0,14})\.([1-9][0-9]{0,5})\.((?:` + name + `(?:\+` + name + `){0,30})?))\.([0-9a-f]{64})$`)
	errInvalid    = errors.New("cannot join")
	errUnknownKey = errors.New("no node has the ticket's key")
	nodeClient    = &http.Client{Timeout: time.Second}
)

// Result is a view's response. A status of 300 or higher rolls its work back.
type Result struct {
	Status int    `json:"-"`
	Detail string `json:"detail,omitempty"`
}

// View runs SQL in an open transaction, which it must not end.
type View func(context.Context, *sql.Conn, *http.Request) (Result, error)

// Service joins transactions with one database. Nodes has the HTTP URLs of all nodes.
// Token is the secret of a local node.
type Service struct {
	Resource string
	Pool     *sql.DB
	Nodes    []string
	Token    string

	keys      sync.Map
	fetching  sync.Mutex
	fetchedAt time.Time

	checking    sync.Mutex
	cluster     string
	servedUntil time.Time

	timing sync.Mutex
	usual  arrival // the smallest recent age estimates the difference between the clocks
}

// arrival has the time at which a ticket arrived, and its age then.
type arrival struct {
	at    time.Time
	ageMs int64
}

// Join returns a handler that runs the view in the caller's transaction.
func (s *Service) Join(view View) http.HandlerFunc {
	return func(response http.ResponseWriter, request *http.Request) {
		result, receipt := s.respond(request, view)
		response.Header().Set("Raftcoord-Receipt", receipt)
		response.Header().Set("Cache-Control", "no-store")
		response.Header().Set("Content-Type", "application/json")
		response.WriteHeader(result.Status)
		json.NewEncoder(response).Encode(result)
	}
}

type ticket struct {
	content, keyID, txid, call, resource, used, signature string
	sentMs, leftMs                                        int64
	arrival
}

func parse(header string) *ticket {
	if len(header) > 1300 {
		return nil
	}
	f := ticketFormat.FindStringSubmatch(header)
	if f == nil {
		return nil
	}
	sentMs, _ := strconv.ParseInt(f[6], 10, 64)
	leftMs, _ := strconv.ParseInt(f[7], 10, 64)
	now := time.Now()
	return &ticket{f[1], f[2], f[3], f[4], f[5], f[8], f[9], sentMs, leftMs, arrival{now, now.UnixMilli() - sentMs}}
}

func (s *Service) respond(request *http.Request, view View) (result Result, receipt string) {
	t := parse(request.Header.Get("Raftcoord-Transaction"))
	if t == nil {
		return Result{Status: 403}, "- invalid"
	}
	err := s.verify(t)
	if err == nil {
		result, err = s.runBranch(t, request, view)
	}
	if err != nil {
		log.Printf("transaction %s: %v", t.txid, err)
	}
	switch {
	case errors.Is(err, errInvalid):
		return Result{Status: 403}, t.call + " invalid"
	case errors.Is(err, errUnknownKey):
		return Result{Status: 503}, t.call + " unknown-key"
	case err != nil:
		return Result{Status: 503}, t.call + " failed"
	case result.Status < 400:
		return result, t.call + " prepared " + s.Resource
	case result.Status < 500 && result.Status != 408 && result.Status != 429:
		return result, t.call + " declined"
	}
	return result, t.call + " failed"
}

func (s *Service) verify(t *ticket) error {
	if time.Now().UnixMilli() > t.sentMs+t.leftMs+30000 {
		return fmt.Errorf("%w: the ticket has expired", errInvalid)
	}
	key, ok := s.keys.Load(t.keyID)
	if !ok {
		s.fetchKeys()
		if key, ok = s.keys.Load(t.keyID); !ok {
			return errUnknownKey
		}
	}
	mac := hmac.New(sha256.New, []byte(key.(string)))
	mac.Write([]byte(t.content))
	if !hmac.Equal([]byte(hex.EncodeToString(mac.Sum(nil))), []byte(t.signature)) {
		return fmt.Errorf("%w: the signature is wrong", errInvalid)
	}
	if t.resource != s.Resource || slices.Contains(strings.Split(t.used, "+"), s.Resource) {
		return fmt.Errorf("%w: the ticket is for another service", errInvalid)
	}
	return nil
}

func (s *Service) runBranch(t *ticket, request *http.Request, view View) (result Result, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(t.leftMs)*time.Millisecond)
	defer cancel()
	if err = s.checkResolver(ctx); err != nil {
		return
	}
	db, err := s.Pool.Conn(ctx)
	if err != nil {
		return
	}
	isClean := false
	defer func() {
		if !isClean { // close it; a prepared branch with this gid may belong to a duplicate
			db.Raw(func(any) error { return driver.ErrBadConn })
		}
		db.Close()
	}()
	if err = s.checkUndecided(t); err != nil {
		isClean = true
		return
	}
	gid := "rc1." + s.cluster + "." + t.txid + "." + s.Resource
	hash := sha256.Sum256([]byte(gid))
	claim, err := db.ExecContext(ctx, fmt.Sprintf(`BEGIN; SET LOCAL joined.gid = '%[1]s';
		SET LOCAL statement_timeout = %[2]d; SET LOCAL idle_in_transaction_session_timeout = %[2]d;
		INSERT INTO raftcoord.marks (gid) SELECT '%[1]s' WHERE pg_try_advisory_xact_lock(%[3]d) ON CONFLICT DO NOTHING`,
		gid, t.leftMs, binary.BigEndian.Uint64(hash[:])>>8))
	if err != nil {
		return
	}
	if rows, _ := claim.RowsAffected(); rows != 1 {
		return result, errors.New("another request has already joined this transaction")
	}
	if result, err = view(ctx, db, request); err != nil {
		return
	}
	end := "ROLLBACK"
	if result.Status < 400 {
		if result.Status >= 300 {
			return result, fmt.Errorf("%w: a joined view must not redirect", errInvalid)
		}
		if err = s.checkUndecided(t); err != nil {
			return
		}
		// The SELECT fails if the view has swallowed an error or ended the transaction. PREPARE would not.
		end = fmt.Sprintf("SELECT 1 / (current_setting('joined.gid') = '%[1]s')::int; PREPARE TRANSACTION '%[1]s'", gid)
	}
	_, err = db.ExecContext(ctx, end)
	isClean = err == nil
	return
}

// checkUndecided returns an error if the request is late, and its transaction is already decided.
func (s *Service) checkUndecided(t *ticket) error {
	s.timing.Lock()
	isLate := max(0, t.ageMs-s.usual.ageMs)+time.Since(t.at).Milliseconds() > 250
	s.timing.Unlock()
	if isLate {
		for _, row := range s.askAll("show", `{"txid": "`+t.txid+`"}`) {
			if row.State != "" && row.State != "UNDECIDED" {
				return errors.New("the transaction has already ended")
			}
		}
	}
	s.timing.Lock()
	defer s.timing.Unlock()
	if t.ageMs <= s.usual.ageMs || t.at.Sub(s.usual.at) > time.Minute {
		s.usual = t.arrival
	}
	return nil
}

func (s *Service) fetchKeys() {
	neededAt := time.Now()
	s.fetching.Lock()
	defer s.fetching.Unlock()
	if s.fetchedAt.After(neededAt) {
		return
	}
	time.Sleep(time.Until(s.fetchedAt.Add(200 * time.Millisecond))) // invented ids must not flood the nodes
	s.fetchedAt = time.Now()
	for _, node := range s.askAll("ticket_key", "{}") {
		for _, each := range node.Valid {
			id := each.ID
			if _, isKnown := s.keys.LoadOrStore(id, each.Key); !isKnown {
				time.AfterFunc(time.Duration(each.LeftMs)*time.Millisecond, func() { s.keys.Delete(id) })
			}
		}
	}
}

func (s *Service) checkResolver(ctx context.Context) error {
	s.checking.Lock()
	defer s.checking.Unlock()
	if ctx.Err() != nil || time.Now().Before(s.servedUntil) {
		return ctx.Err()
	}
	isServed := map[string]bool{} // by database id
	for _, node := range s.askAll("node", "{}") {
		if s.cluster == "" {
			s.cluster = node.Cluster
		}
		for _, each := range node.Reports {
			id, ok := strings.CutPrefix(each.Reporter, "da7aba5e")
			if ok && len(id) >= 12 && node.Cluster == s.cluster && each.Branch == s.Resource && each.AgoMs < 10000 {
				isServed[id[:12]] = isServed[id[:12]] || each.Trouble == ""
			}
		}
	}
	if len(isServed) > 1 {
		return fmt.Errorf("%w: resolvers use the name %s for different databases", errInvalid, s.Resource)
	}
	owner, id := s.cluster+"."+s.Resource, ""
	err := s.Pool.QueryRowContext(ctx, `SELECT lpad(to_hex(round((extract(epoch FROM at) * 1000)::float8)::bigint), 12, '0')
		FROM raftcoord.marks WHERE gid = $1`, "is."+owner).Scan(&id)
	if err != nil || !isServed[id] {
		return errors.Join(fmt.Errorf("no resolver reports this database as %s", s.Resource), err)
	}
	_, err = s.Pool.ExecContext(ctx, "INSERT INTO raftcoord.marks (gid) VALUES ($1) ON CONFLICT DO NOTHING", "joins."+owner)
	if err == nil {
		s.servedUntil = time.Now().Add(2 * time.Second)
	}
	return err
}

// answer has the fields of the operations "ticket_key", "node" and "show". It is empty if the node did not respond.
type answer struct {
	Valid []struct {
		ID, Key string
		LeftMs  int64 `json:"left_ms"`
	}
	State   string
	Cluster string
	Reports []struct {
		Branch, Reporter, Trouble string
		AgoMs                     int64 `json:"ago_ms"`
	}
}

func (s *Service) post(url, body string) (*http.Response, error) {
	request, err := http.NewRequest(http.MethodPost, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Authorization", "Bearer "+s.Token)
	return nodeClient.Do(request)
}

func (s *Service) askAll(operation, body string) (answers []answer) {
	results := make(chan answer)
	for _, node := range s.Nodes {
		go func(url string) {
			var result answer
			if response, err := s.post(url, body); err == nil {
				json.NewDecoder(response.Body).Decode(&result)
				response.Body.Close()
			}
			results <- result
		}(node + "/v1/" + operation)
	}
	for range s.Nodes {
		answers = append(answers, <-results)
	}
	return answers
}
