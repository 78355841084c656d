package outbox_test

import (
	"context"
	"log"
	"os"
	"os/signal"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/jackc/pgx/v5/stdlib"

	"wharf.example/wharf"
	"wharf.example/wharf/outbox"
)

type Welcome struct{ UserID int }

func (Welcome) Kind() string { return "welcome" }

func Example() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()
	pool, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	check(err)
	defer pool.Close()
	client, err := wharf.NewClient(wharf.Config{})
	check(err)
	defer client.Close()

	box := outbox.New(client, outbox.Config{Name: "shop"})
	err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "INSERT INTO users (id) VALUES (7)"); err != nil {
			return err
		}
		_, err := box.EnqueuePgx(ctx, tx, "mail", Welcome{UserID: 7})
		return err
	})
	check(err)

	err = box.Relay(ctx, stdlib.OpenDBFromPool(pool)) // In any process. It runs until ctx ends.
	check(err)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
