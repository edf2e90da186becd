package inbox

import (
	"cmp"
	"encoding/json"
	"fmt"
	"log/slog"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	amqp "github.com/rabbitmq/amqp091-go"
)

type urlCase struct {
	URL, Refused             string
	MayRefuse                string `json:"may_refuse"`
	Hosts                    [][]any
	User, Password, Database string
	Options                  map[string]string
	Libraries                []string
	Brokers                  []brokerMeaning
}

type urlCases struct{ Postgres, AMQP []urlCase }

type brokerMeaning struct {
	Host, User, Password, Vhost string
	Port, Heartbeat             int
	TLS                         bool
	Mechanism                   string `json:"auth_mechanism"`
	ServerName                  string `json:"server_name_indication"`
}

// sharedURLs reads the list that all libraries share.
func sharedURLs(t *testing.T) urlCases {
	var cases struct {
		urlCases
		Tolerated urlCases
	}
	table, err := os.ReadFile("../../../tests/urls.json")
	if err = cmp.Or(err, json.Unmarshal(table, &cases)); err != nil {
		t.Fatal(err)
	}
	forGo := func(cases []urlCase) []urlCase {
		return slices.DeleteFunc(cases, func(c urlCase) bool { return !slices.Contains(c.Libraries, "go") })
	}
	return urlCases{append(cases.Postgres, forGo(cases.Tolerated.Postgres)...), append(cases.AMQP, forGo(cases.Tolerated.AMQP)...)}
}

func (c urlCase) accepted(t *testing.T, err error) bool {
	reason, text := cmp.Or(c.Refused, c.MayRefuse), strings.ToLower(fmt.Sprint(err))
	if (err != nil || c.Refused != "") && (reason == "" || !strings.Contains(text, reason) || strings.Contains(text, "s3cret")) {
		t.Errorf("%s: the error is %v", c.URL, err)
	}
	return err == nil
}

func (c urlCase) expect(t *testing.T, got, want any) {
	if fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("%s: got %v, want %v", c.URL, got, want)
	}
}

func TestDatabaseURLs(t *testing.T) {
	for _, name := range []string{"PGPORT", "PGPASSWORD", "PGDATABASE"} {
		t.Setenv(name, "")
	}
	for _, c := range append(sharedURLs(t).Postgres,
		urlCase{URL: "postgres://a@[::1]:1,db?keepalives=1", User: "a", Hosts: [][]any{{"::1", 1}, {"db", 5432}}},
		urlCase{URL: "postgres://a@db1,db2:6432", User: "a", Hosts: [][]any{{"db1", 6432}, {"db2", 6432}}},
		urlCase{URL: "postgres://a:s3@cret@db", User: "a", Password: "s3@cret", Hosts: [][]any{{"db", 5432}}},
		urlCase{
			URL: "postgres://a@db?channel_binding=require&require_auth=scram-sha-256", User: "a", Hosts: [][]any{{"db", 5432}},
			Options: map[string]string{"channel_binding": "require", "require_auth": "scram-sha-256"},
		},
		urlCase{URL: "host=db user=a", User: "a", Hosts: [][]any{{"db", 5432}}},
		urlCase{URL: "postgres://a:s3cret/@db", Refused: "percent"},
		urlCase{URL: "postgres://db?password=s3cret&sslmode=always", Refused: "sslmode"},
	) {
		config, err := parseDatabaseURL(c.URL, slog.New(slog.DiscardHandler))
		if !c.accepted(t, err) {
			continue
		}
		hosts := [][2]any{{config.Host, config.Port}}
		for _, other := range config.Fallbacks {
			hosts = append(hosts, [2]any{other.Host, other.Port})
		}
		c.expect(t, slices.Compact(hosts), c.Hosts)
		c.expect(t, []string{config.User, config.Password, config.Database}, []string{c.User, c.Password, c.Database})
		for name, want := range c.Options {
			c.expect(t, optionsInEffect(config)[name], want)
		}
	}
}

func optionsInEffect(config *pgx.ConnConfig) map[string]string {
	options := map[string]string{
		"application_name": config.RuntimeParams["application_name"], "options": config.RuntimeParams["options"],
		"connect_timeout": fmt.Sprint(config.ConnectTimeout.Seconds()),
		"channel_binding": config.ChannelBinding, "require_auth": config.RequireAuth,
	}
	switch {
	case config.TLSConfig == nil:
		options["sslmode"] = "disable"
	case !config.TLSConfig.InsecureSkipVerify:
		options["sslmode"] = "verify-full"
	case len(config.Fallbacks) == 0:
		options["sslmode"] = "require"
	}
	switch reflect.ValueOf(config.ValidateConnect).Pointer() {
	case reflect.ValueOf(pgconn.ValidateConnectTargetSessionAttrsReadWrite).Pointer():
		options["target_session_attrs"] = "read-write"
	case reflect.ValueOf(pgconn.ValidateConnectTargetSessionAttrsPrimary).Pointer():
		options["target_session_attrs"] = "primary"
	}
	return options
}

func TestAMQPURLs(t *testing.T) {
	for _, c := range sharedURLs(t).AMQP {
		urls, err := splitAMQPURLs(c.URL)
		if !c.accepted(t, err) {
			continue
		}
		var got []brokerMeaning
		for _, text := range urls {
			uri, _ := amqp.ParseURI(text)
			got = append(got, brokerMeaning{
				Host: uri.Host, User: uri.Username, Password: uri.Password, Vhost: uri.Vhost, Port: uri.Port,
				Heartbeat: int(reflect.ValueOf(uri.Heartbeat).FieldByName("value").Int() / 1e9),
				TLS:       uri.Scheme == "amqps", Mechanism: strings.Join(uri.AuthMechanism, ","), ServerName: uri.ServerName,
			})
		}
		c.expect(t, got, c.Brokers)
	}
}
