create table orders (id serial primary key, item text not null, receipt bytea not null);
