// The shipping service, for Go 1.27 or newer and PostgreSQL. Start it with `python run.py --shipping URL`.
// For a server without TLS, end the URL with ?sslmode=disable.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"log"
	"net/http"
	"os"
	"strings"

	_ "github.com/lib/pq"
)

func ship(ctx context.Context, db *sql.Conn, request *http.Request) (Result, error) {
	var order struct {
		ID    string
		Count int
	}
	if json.NewDecoder(request.Body).Decode(&order) != nil || order.ID == "" {
		return Result{400, "not an order"}, nil
	}
	if _, err := db.ExecContext(ctx, "INSERT INTO parcels VALUES ($1, $2)", order.ID, order.Count); err != nil {
		return Result{}, err
	}
	if order.Count > 50 {
		return Result{409, "a parcel holds at most 50 items"}, nil
	}
	return Result{Status: 200}, nil
}

func main() {
	pool, err := sql.Open("postgres", os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	pool.SetMaxOpenConns(10)
	nodes := strings.Split(os.Getenv("NODES"), ",")
	service := &Service{Resource: "shipping", Pool: pool, Nodes: nodes, Token: os.Getenv("NODE_SECRET")}
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), service.Join(ship)))
}
